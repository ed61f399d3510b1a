"""Harness for the protocol's official conformance suite, which runs unmodified."""
