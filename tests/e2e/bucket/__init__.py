"""Acceptance tests of the cold tier, with real processes and a real S3-compatible store."""
