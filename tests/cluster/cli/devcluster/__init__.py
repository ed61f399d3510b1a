"""Tests for the local development cluster."""
