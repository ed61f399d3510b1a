"""The backend and the pages of ``test_ai_sdk.py``."""
