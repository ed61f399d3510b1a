"""Tests against a real model server: llama.cpp with SmolLM2-135M."""
