"""Planted bugs: patches to a copy of the source that the test suite must catch. See ``docs/planted-bugs.md``.

``cluster/*.patch``, ``node/*.patch``: the bugs. ``detectors.toml``: what catches each one. ``bugs``: loads and applies
them. ``detect``: runs detectors and searches for new ones. ``__main__``: the command behind ``make planted``.
"""
