"""Tiptap editors in Chromium."""
