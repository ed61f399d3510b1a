"""Backward compatibility tests: every build must open the stored data directory of each feature level.

``python -m tests.compat`` generates the fixture for the current level. Never regenerate a fixture once it is merged.
"""
