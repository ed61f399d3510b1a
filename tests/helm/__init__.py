"""Tests of the Helm chart. ``rendering`` runs Helm, and ``tools`` downloads the binaries."""
