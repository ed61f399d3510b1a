"""Tests of the Yjs client."""
