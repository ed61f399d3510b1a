"""Discovery of a deployment's nodes, shards and leaders.

Discovery watches every member of the seeds' shards, and of each other shard once the client uses it. A node that is cut
off from its peers, or frozen, cannot tell that it was replaced. Such a node is *stale*: another member of its shard
reports a leader that it does not know. Calls to it would wait until they time out, so they are interrupted and continue
elsewhere. Silence alone is no such evidence: the link may be slow.

From the client's network, a node's advertised address may reach a different server, even one in another cluster.
Discovery therefore probes each new address and uses it only if the expected node of the expected cluster responds.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import grpc

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import UnavailableError
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.grpc.liveness import HeartbeatCall
from durable_streams_client.transport.grpc.routing import MetadataProvider, RoutingTable, StubFactory
from durable_streams_client.transport.grpc.turn_timer import CALL_TURNS, TurnTimer
from durable_streams_proto.slots import SlotMap, SlotRange
from durable_streams_proto.topology import pinned_id_of
from durable_streams_proto.v1 import streams_pb2 as pb

DISCOVERY_DELAY_S = 0.5
"""The delay before discovery starts, so that short-lived clients skip it."""
PROBE_TIMEOUT_S = 2.5
"""The time within which a node must send its first topology."""
PROBE_INTERVAL_S = 60.0
"""The minimum time between two probes of one address, unless its node is elected in between."""
MAX_PROBES = 16
"""The maximum number of failed probes per shard within ``PROBE_INTERVAL_S``. It exceeds a shard's maximum size."""


class _Member(NamedTuple):
    """The identity of one process. Members of different shards may have the same node name."""

    shard: int
    node: str


class NodeDiscovery:
    """A watcher of the cluster topology that keeps a client's routing table up to date."""

    def __init__(
        self,
        seeds: Sequence[str],
        table: RoutingTable,
        stub: StubFactory,
        metadata: MetadataProvider,
        random: Callable[[], float],
    ) -> None:
        """Configure discovery without starting it.

        Args:
            seeds: The targets that the user configured.
            table: Receives the slots, the discovered targets and the leaders.
            stub: Returns the stub for a target.
            metadata: Returns the metadata for a call.
            random: Returns random numbers from 0 to 1.
        """
        self._seeds = tuple(seeds)
        self._table = table
        self._stub = stub
        self._metadata = metadata
        self._random = random
        self._shards: Sequence[pb.Shard] = ()
        """All shards according to the latest report. Empty with one shard."""
        self._targets: dict[_Member, str | None] = {}
        """The verified target of each member, or None if that target now reaches another member."""
        self._probed_at_s: dict[int, dict[tuple[str, int], float]] = {}
        """By shard, the time of each probe that has not passed. Its key is the target and the term it led, or 0."""
        self._probing: set[str] = set()
        """The targets whose first response is awaited."""
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._reports: dict[str, pb.TopologyResponse] = {}
        """The latest topology from each verified target that is connected."""
        self._ranks: dict[str, float] = {}
        """A random rank for each connected target, so that clients spread their reads over a shard's members."""
        self._start_timer: asyncio.TimerHandle | None = None
        table.on_new_shard = self._update

    def start(self) -> None:
        """Start discovery unless it is already running."""
        if self._start_timer is None:
            self._start_timer = asyncio.get_running_loop().call_later(DISCOVERY_DELAY_S, self._watch_seeds)

    async def aclose(self) -> None:
        """Stop discovery."""
        if self._start_timer is not None:
            self._start_timer.cancel()
        self._reports.clear()  # Without reports, a later update finds no address to probe.
        tasks = list(self._watches.values())
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    # --------------------------------------------------------------------------------------------------------- watches

    def _watch_seeds(self) -> None:
        for seed in dict.fromkeys(self._seeds):
            self._start_watch(seed)

    def _start_watch(self, target: str) -> None:
        self._probing.add(target)
        self._watches[target] = asyncio.get_running_loop().create_task(
            self._watch(target), name="durable-streams-topology"
        )

    async def _watch(self, target: str) -> None:
        """Watch a target, and reconnect for as long as it may belong to the cluster."""
        backoff = Backoff(self._random)
        while True:
            try:
                await self._read_reports(target, backoff)
            except grpc.aio.AioRpcError as error:
                if isinstance(self._table.default.endpoint(target).decode_status(error), UnavailableError):
                    for routes in self._table.all_routes():
                        routes.mark_failed(target, loop_time())
            except UnavailableError:
                pass  # The token provider failed.
            self._reports.pop(target, None)
            self._probing.discard(target)
            self._update()
            if not self._should_reconnect(target):
                del self._watches[target]
                return
            await asyncio.sleep(backoff.next_delay_s())

    def _is_known(self, target: str) -> bool:
        return target in self._seeds or target in self._targets.values()

    def _should_reconnect(self, target: str) -> bool:
        if target in self._seeds:
            return True
        # While no node responds, retry every known node, even one that is no longer advertised.
        return self._is_known(target) and (not self._reports or any(target == at for at, _ in self._advertised()))

    async def _read_reports(self, target: str, backoff: Backoff) -> None:
        """Apply the responses of one ``WatchTopology`` call, until it ends or the wrong node responds."""
        # A probe is not repeated soon, so it must outlast the reconnect delay that an earlier failure may have left.
        watch = self._stub(target).WatchTopology
        start = partial(watch, pb.TopologyRequest(), wait_for_ready=not self._is_known(target))
        call = HeartbeatCall[pb.TopologyResponse](self._table.default.endpoint(target), start, self._metadata())
        timer = TurnTimer(PROBE_TIMEOUT_S, CALL_TURNS, partial(self._on_silence, target))
        try:
            async for report in call:
                if report.shards and not report.deployment:
                    continue  # The node has not reached the directory yet, so its identity cannot be verified.
                timer.cancel()
                if not self._verify(target, report):
                    return
                backoff.reset()
                self._reports[target] = report
                if report.shards or report.nodes:  # A gateway reports neither.
                    self._adopt_shards(report.shards)
                self._probing.discard(target)
                self._update()
        finally:
            timer.cancel()
            call.cancel()

    def _adopt_shards(self, shards: Sequence[pb.Shard]) -> None:
        self._shards = shards
        if (len(shards) or 1) != self._table.slots.shard_count:
            self._table.slots = decode_slots(shards)

    def _on_silence(self, target: str) -> None:
        """Stop waiting for a target's first response, and give up on it unless it is a seed or was verified before."""
        self._probing.discard(target)
        if not self._is_known(target):
            self._watches.pop(target).cancel()
        self._update()

    def _verify(self, target: str, report: pb.TopologyResponse) -> bool:
        """Return whether the expected node of the expected cluster responded. If so, add the target to the routes."""
        member = _Member(report.shard, report.node)
        if not self._table.default.pin.accept(pinned_id_of(report)):
            return False
        if target not in self._seeds and self._targets.get(member) != target:
            if (target, member) not in self._advertised():
                return False
            probes = self._probed_at_s.get(member.shard, {})
            self._probed_at_s[member.shard] = {key: at_s for key, at_s in probes.items() if key[0] != target}
        # Behind a load balancer or a port that shards share, each connection may reach another member.
        self._targets.update({other: None for other, known in self._targets.items() if known == target})
        if self._targets.get(member) not in self._seeds or target in self._seeds:
            self._targets[member] = target
            for routes in self._table.all_routes():
                routes.add(target)
        return True

    # ---------------------------------------------------------------------------------------------------------- probes

    def _advertised(self) -> dict[tuple[str, _Member], int]:
        """Return the advertised addresses of the relevant members, each with the term that the member leads, or 0."""
        views: list[tuple[int, pb.Shard | pb.TopologyResponse]] = [
            (each.shard, each) for each in self._reports.values()
        ]
        if views:
            views += [(shard.number, shard) for shard in self._shards if shard.number in self._table.shards]
        advertised: dict[tuple[str, _Member], int] = {}
        for shard, view in views:
            for node in view.nodes:
                key = node.target, _Member(shard, node.name)
                advertised[key] = max(advertised.get(key, 0), view.term if node.name == view.leader else 0)
        return advertised

    def _probe(self, target: str, shard: int, led_term: int) -> None:
        """Start a watch unless a recent probe has failed. A newly elected leader is probed again: it may be back."""
        now_s = loop_time()
        probes = self._probed_at_s[shard] = {
            key: at_s for key, at_s in self._probed_at_s.get(shard, {}).items() if now_s - at_s < PROBE_INTERVAL_S
        }
        if (target, led_term) not in probes and len(probes) < MAX_PROBES:
            probes[target, led_term] = now_s
            self._start_watch(target)

    # ---------------------------------------------------------------------------------------------------------- routes

    def _update(self) -> None:
        """Probe new addresses, and derive the leaders, members and stale nodes from the reports."""
        # Wait for the seeds, so that a node reachable through a seed is not also dialed at its advertised address.
        if self._probing.isdisjoint(self._seeds):
            for (target, member), led_term in self._advertised().items():
                if target and target not in self._watches and self._targets.get(member) not in self._seeds:
                    self._probe(target, member.shard, led_term)
        self._ranks = {target: self._ranks.get(target) or self._random() for target in self._reports}
        by_shard: dict[int, dict[str, pb.TopologyResponse]] = {}
        for target, report in self._reports.items():
            by_shard.setdefault(report.shard, {})[target] = report
        leaders: dict[int, str | None] = {}
        stale: list[str] = []
        for shard, reports in by_shard.items():
            if (newest := max(filter(self._has_live_leader, reports.values()), key=_recency, default=None)) is not None:
                leaders[shard] = self._targets.get(_Member(shard, newest.leader))
                stale += [target for target, report in reports.items() if _is_stale(report, newest)]
        for routes in self._table.all_routes():
            routes.set_stale(stale, loop_time())
        self._table.default.leader = None if self._shards else leaders.get(0)
        for shard, routes in self._table.shards.items():
            routes.leader = leaders.get(shard)
            routes.set_members(self._rank_members(by_shard.get(shard, {})))

    def _rank_members(self, reports: Mapping[str, pb.TopologyResponse]) -> list[str]:
        """Return the targets of a shard's members in random but stable order. Gateways report no nodes."""
        members = [target for target, report in reports.items() if report.nodes and target in self._targets.values()]
        return sorted(members, key=self._ranks.__getitem__)

    def _has_live_leader(self, report: pb.TopologyResponse) -> bool:
        """Return whether a report names a leader, other than one that has since disconnected or stepped down."""
        leader = _Member(report.shard, report.leader)
        if leader not in self._targets:
            return bool(report.leader)
        own = self._reports.get(self._targets[leader] or "")
        return own is not None and (own.leader == report.leader or own.term < report.term)


def decode_slots(shards: Sequence[pb.Shard]) -> SlotMap:
    """Return the slot map of a topology. Raises ValueError if it is incomplete."""
    if not shards:
        return SlotMap.even(1)
    ranges = (SlotRange(each.start, each.end, shard.number) for shard in shards for each in shard.slots)
    return SlotMap(sorted(ranges))


def _recency(report: pb.TopologyResponse) -> tuple[int, bool]:
    return report.term, report.node == report.leader


def _is_stale(report: pb.TopologyResponse, newest: pb.TopologyResponse) -> bool:
    """Return whether the node that sent ``report`` cannot serve, although the node that sent ``newest`` can."""
    if not report.leader or report.term < newest.term:
        return True
    # A frozen follower never withdraws its report, but the leader stops listing it.
    return newest.node == newest.leader and all(node.name != report.node for node in newest.nodes)
