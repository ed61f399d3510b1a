"""A node entry point with scaled-down storage and snapshot limits.

Usage: ``python -m tests.robustness.chaos.scaled_node FLUSH RETAINED PER_TICK serve ...``, with all sizes in bytes.

FLUSH and RETAINED are described in ``tests.robustness.power_loss.node``. PER_TICK limits the snapshot data that a
leader sends per 50 ms tick, so that even a small snapshot takes seconds. The values are patched because the
server has no settings for them.
"""

import sys

from durable_streams_client.cli.main import main
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.raft import RaftConfig, core
from durable_streams_cluster.replica import log_compaction, snapshots
from durable_streams_cluster.server import open_store
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.robustness.power_loss.node import EarlyFlushKv


class SmallCacheConfig(RaftConfig, frozen=True):
    """Raft configuration with a small entry cache, because cached entries are sent without a snapshot."""

    cache_bytes: int = 64 * KIB


if __name__ == "__main__":
    EarlyFlushKv.flush_threshold_bytes, log_compaction.RETAINED_LOG_BYTES, snapshots.BYTES_PER_TICK = map(
        int, sys.argv[1:4]
    )
    log_compaction.MAX_PINNED_LOG_BYTES = 16 * log_compaction.RETAINED_LOG_BYTES
    assert open_store.RocksKv is RocksKv, "open_store no longer imports the store class"
    open_store.RocksKv = EarlyFlushKv
    core.RaftConfig = SmallCacheConfig
    sys.exit(main(sys.argv[4:]))
