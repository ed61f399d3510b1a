"""Scale tests: many streams, many readers, sustained load and degraded links. Each is a row in ``README.md``."""
