"""Benchmarks of the chat backends: their cost per token, the isolation of their users, and their recovery."""
