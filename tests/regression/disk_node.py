"""An in-process node with RocksDB and the real disk thread, whose data survives a restart."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.replica.harness import make_single_replica
from tests.cluster.storage.crashes import reopen
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import new_driver


class DiskNode:
    """A disk-backed replacement for ``tests.support.virtual_time_node.World``, sufficient for the request helpers."""

    def __init__(self, path: Path) -> None:
        self.kv = reopen(path)
        self.fatal: list[BaseException] = []
        clock = SystemClock()
        limits = Limits()
        metrics = Metrics()
        replica = make_single_replica(self.kv, Now(clock.monotonic_ms(), clock.wall_ms()))
        self.driver = new_driver(replica, self.kv, clock, metrics=metrics, on_fatal=self.fatal.append)
        self.streams = LocalStreamService(
            self.driver.group,
            limits,
            policies=Policies({}),
            authenticator=None,
            validators=(),
            shards=SingleShardCalls(),
        )
        self.app = http_app(self.streams, limits, clock, metrics)


@contextlib.asynccontextmanager
async def run_disk_node(path: Path) -> AsyncIterator[Any]:
    """Run a node on ``path``, and drain and close it on exit."""
    node = DiskNode(path)
    try:
        await node.driver.start(node.streams.leader_hooks)
        yield node
        await node.driver.drain()
    finally:
        await asyncio.to_thread(node.driver.close)
        node.kv.close()
    assert not node.fatal
