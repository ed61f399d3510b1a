"""Tests of the standalone gateway's stream service."""
