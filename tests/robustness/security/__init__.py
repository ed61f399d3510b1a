"""Attacks on a node with authentication enabled. docs/attacks.md lists the responses."""
