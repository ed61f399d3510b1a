"""Benchmarks of the chat backends: their cost per token, and the isolation of their users."""
