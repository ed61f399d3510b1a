"""Tests for the driver, the asyncio shell around the replica."""
