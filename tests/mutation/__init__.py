"""Planted bugs: patches to a copy of the source that the test suite must catch.

See ``docs/testing/planted-bugs.md``.

* ``*/*.patch`` are the bugs, in one directory for each subsystem.
* ``detectors.toml`` records the seed or test that catches each bug.
* ``bugs`` loads and applies the patches.
* ``detect`` runs detectors and searches for new ones.
* ``__main__`` implements ``make planted``.
"""
