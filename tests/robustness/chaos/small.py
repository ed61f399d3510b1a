"""The same node with smaller sizes: ``python -m tests.robustness.chaos.small FLUSH KEPT PER_TICK serve ...``, in bytes.

FLUSH and KEPT are as in ``tests.robustness.power_loss.node``; PER_TICK is what a leader sends of snapshots in a tick of
50 ms,
so that one takes seconds though little was written. No setting exists for any of them, and none is wanted only for
tests.
"""

import sys

from durable_streams_client.cli.main import main
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.raft import Settings, core
from durable_streams_cluster.replica import log_compaction, snapshots
from durable_streams_cluster.server import open_store
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.robustness.power_loss.node import SmallKv


class SmallSettings(Settings, frozen=True):
    """What is in memory is sent without a snapshot, too."""

    cache_bytes: int = 64 * KIB


if __name__ == "__main__":
    SmallKv.soon, log_compaction.RETAINED_LOG_BYTES, snapshots.BYTES_PER_TICK = map(int, sys.argv[1:4])
    log_compaction.MAX_PINNED_LOG_BYTES = 16 * log_compaction.RETAINED_LOG_BYTES
    assert open_store.RocksKv is RocksKv, "what opens stores is elsewhere now"
    open_store.RocksKv, core.Settings = SmallKv, SmallSettings
    sys.exit(main(sys.argv[4:]))
