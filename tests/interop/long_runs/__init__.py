"""Tests of the guide "Long-running agents"."""
