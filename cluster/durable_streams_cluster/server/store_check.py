"""The part of ``config check`` that reads the store. It takes no lock, so the node may be running."""

import asyncio
from pathlib import Path

from durable_streams_cluster.cold_tier.checks import check_no_cold_data, check_not_rolled_back
from durable_streams_cluster.cold_tier.ownership import check_has_objects
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.routing.assignment import check_assignment
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.rocksdb.read_only import peek_store
from durable_streams_cluster.storage.stream_reader import StreamReader

STORE_ATTEMPTS = 3
"""The number of attempts to read a store, whose files a running node may delete meanwhile."""


def check_store(config: Config, identity: StoredIdentity, bucket: Bucket | None) -> None:
    """Raise ConfigError if the store contradicts the settings or the bucket, and StorageError if it is unreadable."""
    for attempts_left in reversed(range(STORE_ATTEMPTS)):
        try:
            with peek_store(Path(config.data_dir)) as kv:
                asyncio.run(_check_state(config, identity, StreamReader(kv), bucket))
        except StorageError:
            if not attempts_left:
                raise
        else:
            return


async def _check_state(config: Config, identity: StoredIdentity, view: StreamReader, bucket: Bucket | None) -> None:
    check_assignment(view.group_state(), config.shard, config.shards)
    if bucket is None or config.bucket is None:
        check_no_cold_data(view.bucket_state())
        return
    await check_has_objects(view, bucket, config.bucket)
    if not identity.peers:  # Any other member catches up first.
        await check_not_rolled_back(view, bucket, config.bucket, identity.cluster, SystemClock().wall_ms())
