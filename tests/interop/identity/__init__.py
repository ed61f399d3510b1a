"""The clients of ``test_stream_identity.py``."""
