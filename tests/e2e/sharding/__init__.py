"""Tests of clusters with several shards, on real processes."""
