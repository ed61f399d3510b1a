"""Standalone benchmarks of single features. Run one with ``python -m benchmarks.scenarios.NAME``."""
