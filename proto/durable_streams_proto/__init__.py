"""The wire contract between the server and the SDK.

- ``v1``: the protobuf messages and gRPC stubs.
- ``lib0``: the framing of Yjs messages.
- ``messages``: error messages that both sides report.
- ``proxy_headers``: the names of upstream headers in responses of the durable proxy.
- ``scopes``: the syntax of token scopes.
- ``slots``: the mapping of paths to shards.
- ``topology``: the IDs in a topology report.

``proto/generate.py`` generates the code next to each .proto file, and the result is checked in. The on-disk formats are
defined separately, in ``durable_streams_cluster.storage.codecs``.
"""
