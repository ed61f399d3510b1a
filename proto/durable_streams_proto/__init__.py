"""Protobuf messages and gRPC stubs of the Durable Streams services, and the mapping of paths to shards (``slots``).

``proto/generate.py`` generates the code next to each .proto file, and the result is checked in. The on-disk formats are
defined separately, in ``durable_streams_cluster.storage.codecs``.
"""
