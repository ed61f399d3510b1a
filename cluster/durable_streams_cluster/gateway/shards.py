"""The gateway's links to the shards, and its readiness check."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from durable_streams_client.transport.grpc.discovery import decode_slots
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.gateway.topology import TopologyWatcher, describe_connection_failure
from durable_streams_cluster.routing.channel import Channel
from durable_streams_cluster.routing.metrics import collect_routing_metrics
from durable_streams_cluster.routing.router import Router
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.telemetry.metrics import Metric, Metrics, counter, gauge, write_path_gauges
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1.streams_pb2 import TopologyResponse

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
"""Interval at which the readiness check samples the links."""
OUTAGE_AFTER_S = 3.0
"""Time without a link to any shard after which the gateway is not ready. A leader election takes less time."""
WARN_AFTER_S = 10.0
"""Time without a link to any shard after which a gateway that has been connected logs a warning."""


class ShardConnections:
    """The owner of one ``ShardClient`` for each shard that the topology names.

    Until a target has responded, it assumes one shard, and requests wait for a link as they do in any outage.

    Attributes:
        router: The stream service over all shards.
        clients: The client of each shard, by shard number.
        first_connection: Set once any shard has been reached.
    """

    def __init__(
        self,
        topology: TopologyWatcher,
        dial: Callable[[int, str], Awaitable[Channel]],
        limits: Limits,
        metrics: Metrics,
        traceparent: Callable[[], str] | None = None,
    ) -> None:
        """Create the clients. ``traceparent`` returns that of the current span; None disables propagation."""
        self._topology = topology
        self._dial = dial
        self._new_client = partial(ShardClient, limits=limits, metrics=metrics, traceparent=traceparent)
        self._cache_bytes = limits.shares.tail_cache_bytes
        self.clients = self._create_clients(1)
        self.router = Router(SlotMap.even(1), self.clients)
        self.first_connection = asyncio.Event()
        self._connected_at_s = -math.inf
        self._closing: set[asyncio.Task[None]] = set()
        topology.on_report.append(self._on_report)

    async def run(self) -> None:
        """Track the state of the links until cancelled, and log the start and the end of each long outage."""
        loop = asyncio.get_running_loop()
        has_warned = False
        while True:
            outage_s = loop.time() - self._connected_at_s
            if any(client.is_connected for client in self.clients):
                if has_warned:
                    log.info("reconnected to the cluster", extra={"fields": {"outage_s": round(outage_s)}})
                has_warned = False
                self._connected_at_s = loop.time()
                self.first_connection.set()
            elif self.first_connection.is_set() and outage_s >= WARN_AFTER_S and not has_warned:
                has_warned = True
                _, reason = self.check()
                log.warning("cluster is unavailable; retrying", extra={"fields": {"reason": reason}})
            await asyncio.sleep(POLL_INTERVAL_S)

    async def aclose(self) -> None:
        """Close all links, and fail the pending requests."""
        await asyncio.gather(*self._closing, *(client.aclose() for client in self.clients))

    def check(self) -> tuple[bool, str]:
        """Return whether any shard is reachable, and an explanation. This is a readiness check.

        A shard that is down is down for all gateways, so taking them out of service would only fail the other shards.
        """
        topology = self._topology
        targets = ", ".join(self._topology.targets)
        problems = [client.problem for client in self.clients if not client.is_connected]
        if asyncio.get_running_loop().time() - self._connected_at_s < OUTAGE_AFTER_S:
            return True, "; ".join([f"reachable at {targets}", *problems[:1]])
        if topology.is_connected:
            return False, problems[0] if problems else "connecting"
        if topology.last_error is None:
            return False, f"no node has responded yet (target: {targets})"
        return False, describe_connection_failure(topology.last_error, with_advice=True)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the gateway's write path and upstream metrics."""
        clients = self.clients
        yield from write_path_gauges(
            inflight_bytes=sum(client.inflight_bytes for client in clients),
            proposals_pending=sum(client.pending_writes for client in clients),
            clock_untrusted=False,
            follower_disk_full=False,
        )
        follows = sum(len(client.tailers) for client in clients)
        yield gauge("upstream_follows", "Streams followed upstream, each shared by all local readers.", follows)
        errors = sum(client.tailers.follow_errors for client in clients)
        yield counter("upstream_follow_errors", "Upstream follows that failed and were resumed.", errors)
        if len(clients) > 1:
            yield from collect_routing_metrics(dict(enumerate(clients)))

    def _create_clients(self, count: int) -> list[ShardClient]:
        members = self._topology.members
        dial = self._dial
        new_client = partial(self._new_client, is_only_shard=count == 1, cache_bytes=self._cache_bytes // count)
        return [new_client(shard, partial(members, shard), partial(dial, shard)) for shard in range(count)]

    def _on_report(self, report: TopologyResponse) -> None:
        # The map changes with the first report, after a split, and when a split is rolled back.
        slots = decode_slots(report.shards)
        if slots != self.router.slots:
            previous = self.clients
            self.clients = self._create_clients(slots.shard_count)
            self.router.assign(slots, self.clients)
            for client in previous:
                client.tailers.hand_over(lambda path: self.clients[self.router.slots.shard_of(path)].tailers)
                # Fail its requests before it connects. A listing of one shard would look like a complete one.
                task = asyncio.create_task(client.aclose("the gateway has learned a new shard count"))
                self._closing.add(task)
                task.add_done_callback(self._closing.discard)
        for client in self.clients:
            client.start()
