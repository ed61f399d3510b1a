"""The JavaScript worker and webhook receiver, and the worker pools of both languages, against real nodes."""
