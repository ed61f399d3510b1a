"""Tests of the Durable State client."""
