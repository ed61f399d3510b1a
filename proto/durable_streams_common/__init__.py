"""Helpers that the server and the SDK share. They use only the standard library, and are not a public API.

- ``fsync``: a portable fsync, and atomic replacement of small files.
- ``log_format``: the text and JSON log formatters.
- ``parsing``: parsers for addresses, durations and sizes.
"""
