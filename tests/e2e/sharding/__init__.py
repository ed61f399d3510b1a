"""Tests of deployments with several shards, on real processes."""
