"""Tests of the subscriptions feature."""
