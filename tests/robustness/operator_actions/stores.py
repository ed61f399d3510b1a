"""The inspection of the stores in a data directory, whose node may be running."""

from dataclasses import dataclass, field
from pathlib import Path

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.storage.rocksdb.read_only import peek_store
from durable_streams_cluster.storage.split import scan_streams
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.objects import ColdExtent, ObjectRow

MAX_ATTEMPTS = 10


@dataclass
class ColdData:
    """The extents and objects that the shards of a deployment store in the bucket."""

    extents: dict[str, list[ColdExtent]] = field(default_factory=dict)
    """The extents of each stream, by its path."""
    objects: list[ObjectRow] = field(default_factory=list)
    """The live objects."""


def read_cold_data(data_dir: Path) -> ColdData:
    """Return the extents and the objects of all shards in a data directory."""
    for _ in range(MAX_ATTEMPTS):
        try:
            return _read_stores(data_dir)
        except StorageError as error:  # A running node has deleted a file.
            failure = error
    raise failure


def _read_stores(data_dir: Path) -> ColdData:
    data = ColdData()
    for shard_dir in sorted(data_dir.glob("shard-*")) or [data_dir]:
        with peek_store(shard_dir) as kv:
            view = StreamReader(kv)
            data.objects += [row for row in view.object_rows(0) if row.is_live]
            for ref, meta in scan_streams(view):
                data.extents[meta.path] = list(view.extents(ref, 0))
    return data
