"""The topology of the deployment as a gateway learns it, and the topology that it reports to its own clients."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from itertools import count

from durable_streams_client.errors import AuthenticationError, DurableStreamError, PermissionDeniedError
from durable_streams_client.transport.deployment import is_other_deployment
from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_proto.topology import deployment_of, pinned_id_of
from durable_streams_proto.v1 import streams_pb2 as pb

log = logging.getLogger(__name__)

RECONNECT_DELAY_S = 0.25
"""Delay between the end of a ``WatchTopology`` call and the next call."""
GATEWAY_NODE_NAME = "gateway"
TOKEN_REJECTED = "the cluster rejected this gateway's token (DURABLE_STREAMS_TOKEN, or the auth-file)"  # noqa: S105
_TARGET_ADVICE = "start a node there (durable-streams serve), or set --target to a node's --grpc address"
_TLS_ADVICE = (
    "if the nodes use TLS, set target-ca to their CA certificate, and otherwise leave it unset. If they require a "
    "client certificate, set tls.cert and tls.key. Also check that --target is a node's --grpc address"
)


def describe_connection_failure(error: DurableStreamError, *, with_advice: bool = False) -> str:
    """Return why a call to a node failed. ``with_advice`` adds how to reach a node, for the operator."""
    if isinstance(error, AuthenticationError | PermissionDeniedError):
        return f"{TOKEN_REJECTED}: {error}"
    if is_other_deployment(error):
        return str(error)
    cause, _, advice = str(error).partition(". Next step: ")
    if not with_advice:
        return cause
    if "CA certificate" in advice:  # The SDK's advice names options that a gateway does not have.
        advice = _TLS_ADVICE
    return f"{cause}. Next step: {advice or _TARGET_ADVICE}"


class TopologyWatcher:
    """A watcher of the topology that each of the gateway's targets reports.

    Args:
        targets: The configured addresses.
        watch: Calls ``WatchTopology`` on an address. It yields only reports with the origin of the first report.
    """

    def __init__(self, targets: Sequence[str], watch: Callable[[str], AsyncGenerator[pb.TopologyResponse]]) -> None:
        self.targets = tuple(targets)
        self._watch = watch
        self.deployment = ""
        """The ID of the deployment in use. It is empty until a target has responded, and changes with a split."""
        self.origin = ""
        """The ID of the first deployment in a chain of splits. It is empty unless the one in use comes from a split."""
        self.pinned_id = ""
        """The ID that clients pin. It is empty until a target has responded."""
        self.shard_count = 1
        self.last_error: DurableStreamError | None = None
        """The reason why the last call failed."""
        self.on_report: list[Callable[[pb.TopologyResponse], None]] = []
        self._reports: dict[str, pb.TopologyResponse] = {}
        """The latest report from each address that is connected."""
        self._nodes: dict[int, list[str]] = {}
        """The advertised addresses of each shard's nodes. They remain known while no address is connected."""

    @property
    def is_connected(self) -> bool:
        """Whether any node reports its topology at present."""
        return bool(self._reports)

    def members(self, shard: int) -> list[str]:
        """Return the addresses that serve a shard: its own nodes, then the other targets, which forward to it."""
        own_targets = [target for target, report in self._reports.items() if report.shard == shard]
        return list(dict.fromkeys([*own_targets, *map(self.resolve, self._nodes.get(shard, ())), *self.targets]))

    def all_members(self) -> list[str]:
        """Return the addresses of all nodes, starting with the targets that are connected."""
        advertised = [self.resolve(address) for nodes in self._nodes.values() for address in nodes]
        return list(dict.fromkeys([*self._reports, *self.targets, *advertised]))

    def replicas(self, shard: int) -> list[str]:
        """Return the addresses of the shard's own nodes, in an order that does not depend on which target is up."""
        advertised = [self.resolve(address) for address in sorted(self._nodes.get(shard, ()))]
        return list(dict.fromkeys(advertised))

    def is_cluster_of(self, shard: int, cluster: str) -> bool:
        """Return whether a connected node reports ``cluster`` as the cluster ID of ``shard``."""
        return any(
            (each.number, each.cluster) == (shard, cluster)
            for report in self._reports.values()
            for each in report.shards or [pb.Shard(cluster=report.cluster)]
        )

    def resolve(self, address: str) -> str:
        """Return the target that reaches the node with this advertised address, or else the address itself."""
        for target, report in self._reports.items():
            if any(node.name == report.node and node.target == address for node in report.nodes):
                return target
        return address

    async def run(self) -> None:
        """Watch all targets until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for target in self.targets:
                tasks.create_task(self._keep_watching(target))

    async def _keep_watching(self, target: str) -> None:
        for attempt in count():
            await self._read_reports(target)
            # While no target responds, fall back to the advertised addresses of the nodes.
            others = [node for nodes in self._nodes.values() for node in nodes if node not in self.targets]
            if others and not self._reports and target == self.targets[0]:
                await self._read_reports(others[attempt % len(others)])
            await asyncio.sleep(RECONNECT_DELAY_S)

    async def _read_reports(self, address: str) -> None:
        try:
            async with aclosing(self._watch(address)) as reports:
                async for report in reports:
                    if not (deployment := deployment_of(report)):
                        continue
                    if deployment != self.deployment:
                        # Around a split, both deployments may be running. Stay with one for as long as it has a leader.
                        if any(each.leader for each in self._reports.values()):
                            return
                        self.deployment = deployment
                        self.origin = report.origin
                        self.pinned_id = pinned_id_of(report)
                        self._reports = {}
                        self._nodes = {}
                    self._reports[address] = report
                    self.shard_count = len(report.shards) or 1
                    self._update_nodes()
                    for listener in self.on_report:
                        listener(report)
        except DurableStreamError as error:
            self.last_error = error
            log.debug("topology call failed; will reconnect", extra={"fields": {"error": str(error)}})
        finally:
            self._reports.pop(address, None)

    def _update_nodes(self) -> None:
        nodes: dict[int, list[str]] = {}
        for report in self._reports.values():
            for shard in report.shards or [pb.Shard(nodes=report.nodes)]:
                nodes.setdefault(shard.number, []).extend(node.target for node in shard.nodes)
        self._nodes.update(nodes)


class GatewayTopology:
    """Source of a gateway's ``WatchTopology`` RPC. It names no node, leader or shard, so clients stay here."""

    def __init__(self, upstream: TopologyWatcher) -> None:
        self._upstream = upstream
        self._closed = asyncio.Event()

    def current(self) -> pb.TopologyResponse:
        """Return the topology."""
        upstream = self._upstream
        return pb.TopologyResponse(
            cluster=upstream.deployment,
            node=GATEWAY_NODE_NAME,
            shard_count=upstream.shard_count,
            origin=upstream.origin,
        )

    async def watch(self, send: Callable[[pb.TopologyResponse], Awaitable[None]]) -> None:
        """Send the topology once. Raises ShuttingDown after :meth:`close`."""
        if not self._closed.is_set():
            await send(self.current())
        await self._closed.wait()
        raise ShuttingDown("this gateway is shutting down; retry on another gateway")

    def close(self) -> None:
        """End all watches."""
        self._closed.set()
