"""Tests for the sans-I/O replica, driven one step at a time."""
