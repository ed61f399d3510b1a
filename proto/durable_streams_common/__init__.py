"""Helpers that the server and the SDK share. They are not a public API.

- ``fsync``: a portable fsync, and atomic replacement of small files.
- ``grpc_wakeups``: a workaround for a stall of ``grpc.aio`` on a busy event loop.
- ``home``: expansion of ``~`` in paths.
- ``log_format``: the text and JSON log formatters.
- ``output``: standard output and standard error that never block the writer.
- ``parsing``: parsers for addresses, durations and sizes.
- ``platforms``: the error message for features that do not work on Windows.
- ``s3``: the settings of an S3-compatible store. It needs boto3; the other modules use only the standard library.
- ``s3_advice``: the next step after a failed request to such a store.
- ``signals``: the signals that stop a long-running command gracefully.
- ``user_agent``: the ``User-Agent`` of outgoing requests.
- ``text_files``: decoding of the text files that users write.
"""
