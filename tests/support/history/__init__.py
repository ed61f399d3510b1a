"""Histories of client operations (``records``) and their consistency checker (``checker``).

The simulation and the tests of real processes write the same records. ``generator`` produces histories from a model
server, for testing the checker. ``settle`` resolves unknown outcomes after a crash.
"""
