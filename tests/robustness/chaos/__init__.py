"""Chaos tests: inject faults into a real cluster under load, then check the history that clients recorded."""
