"""Browser tests of the web console. ``conftest.py`` has the fixtures."""
