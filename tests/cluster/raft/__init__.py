"""Tests for the Raft core."""
