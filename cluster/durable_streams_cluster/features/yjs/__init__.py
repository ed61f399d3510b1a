"""Collaborative Yjs documents over HTTP (YJS-PROTOCOL). A document is stored as a stream of updates.

- ``wiring``: the feature's entry point.
- ``routes``, ``paths``, ``requests``, ``responses``: the HTTP API, and the mapping from URLs to streams.
- ``openapi``: the description of that API.
- ``writer``: validates updates and appends them.
- ``awareness``, ``rooms``: presence and cursors, which are kept in memory and broadcast to other processes.
- ``compactor``: the leader task that replaces the prefix of a document's stream with merged updates.
- ``update_codec``, ``merge``: decoding and merging of updates, without I/O.
- ``merge_process``, ``merge_worker``: the subprocess that runs them, so that they do not block the event loop.

This package uses the SDK's lib0 codec and must not import pycrdt. See ``features`` for the other import rules.
"""
