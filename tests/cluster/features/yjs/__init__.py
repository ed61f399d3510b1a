"""Tests of the Yjs feature."""
