"""Tests of subscriptions, as values."""
