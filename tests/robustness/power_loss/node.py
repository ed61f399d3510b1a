"""A node entry point with scaled-down storage limits.

Usage: ``python -m tests.robustness.power_loss.node FLUSH_BYTES RETAINED_LOG_BYTES serve ...``.

By default, a node switches to a new WAL when its memtables hold 64 MiB, and compacts the Raft log when that reaches
twice 16 MiB. One round writes only a few hundred KiB, so neither would happen near a power cut. The two values are
patched because they are not settings, and tests alone do not justify adding any.
"""

import sys
from pathlib import Path
from typing import Any, Self

from durable_streams_client.cli.main import main
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.server import open_store
from durable_streams_cluster.storage.rocksdb.store import RocksKv


class EarlyFlushKv(RocksKv):
    """A store that flushes its memtables, and so switches WAL files, early."""

    flush_threshold_bytes = 64 * MIB

    @classmethod
    def open(cls, path: Path, **kwargs: Any) -> Self:
        # Pass no disk plan, so that there is no ballast file. Every power cut would have to process it.
        return super().open(path, **kwargs | {"flush_bytes": cls.flush_threshold_bytes, "plan": None})


if __name__ == "__main__":
    EarlyFlushKv.flush_threshold_bytes = int(sys.argv[1])
    log_compaction.RETAINED_LOG_BYTES = int(sys.argv[2])
    assert open_store.RocksKv is RocksKv, "open_store no longer imports the store class"
    open_store.RocksKv = EarlyFlushKv
    sys.exit(main(sys.argv[3:]))
