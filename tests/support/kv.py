"""Test-only helpers for ``Kv`` stores."""

from durable_streams_cluster.storage.kv import ColumnFamily, KvView


def has_key(kv: KvView, family: ColumnFamily, key: bytes) -> bool:
    return kv.first_key(family, key, key + b"\0") == key
