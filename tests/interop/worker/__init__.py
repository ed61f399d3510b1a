"""The JavaScript worker and webhook receiver against real nodes."""
