"""Tests for backups: manifests, repositories and retention."""
