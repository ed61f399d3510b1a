"""Attacks on a node that knows who asks: each one tried, with the answer that it got (docs/attacks.md)."""
