"""Node selection and discovery.

``Routes`` chooses the node for each call. ``NodeDiscovery`` adds the cluster's other nodes and tracks the leader.

Discovery watches every node, because a node that is cut off from its peers, or frozen, cannot tell that it was
replaced. Such a node is *stale*: another one reports a leader that it does not know. Calls to it would wait until they
time out, so they are interrupted and continue elsewhere. Silence alone is no such evidence: the link may be slow.

From the client's network, a node's advertised address may reach a different server, even one in another cluster.
Discovery therefore probes each new address and uses it only if the expected node of the expected cluster responds.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from random import SystemRandom
from typing import TYPE_CHECKING

import grpc

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import OutcomeUnknownError, UnavailableError
from durable_streams_proto.v1 import streams_pb2 as pb

if TYPE_CHECKING:
    from durable_streams_proto.v1.streams_pb2_grpc import StreamsAsyncStub

FAILURE_COOLDOWN_S = 3.0
"""The time for which a failed node is skipped, if there is another one."""
STALE_GRACE_S = 0.5
"""The time for which calls to a stale node continue. After an election, a healthy node is stale for a moment too."""
DISCOVERY_DELAY_S = 0.5
"""The delay before discovery starts, so that short-lived clients skip it."""
PROBE_TIMEOUT_S = 2.5
"""The time within which a node must send its first topology."""
PROBE_INTERVAL_S = 60.0
"""The minimum time between two probes of one address."""
MAX_PROBES = 16
"""The maximum number of addresses probed within ``PROBE_INTERVAL_S``. It exceeds the maximum cluster size."""

StubFactory = Callable[[str], "StreamsAsyncStub"]
"""A function that returns the stub for a target."""
MetadataProvider = Callable[[], tuple[tuple[str, str], ...]]
"""A function that returns the metadata for one call."""


class Routes:
    """The known nodes of a cluster, their recent failures, and the leader.

    Calls go to the same node until it fails, which keeps writes to a stream in order. Clients start at different nodes
    to spread the load.
    """

    def __init__(self, targets: Sequence[str], first: int = 0) -> None:
        """Start with the target at index ``first``, modulo the number of targets. ``targets`` must not be empty."""
        assert targets
        first %= len(targets)
        self._targets = [*targets[first:], *targets[:first]]
        self._failed_at_s: dict[str, float] = {}
        self._stale_since_s: dict[str, float] = {}
        self._interruptible_blocks: dict[asyncio.Timeout, str] = {}
        """The timeout and the target of each active ``interrupt_if_stale`` block."""
        self.leader: str | None = None
        """The leader's target, if known. Writing to the leader saves a hop."""

    def add(self, target: str) -> None:
        """Add a target with the lowest priority, unless it is already known."""
        if target not in self._targets:
            self._targets.append(target)

    def choose_for_writes(self, now_s: float) -> str:
        """Return the leader if it is known and usable. Otherwise choose as for reads."""
        return self.leader if self.leader is not None and self._is_usable(self.leader, now_s) else self.choose(now_s)

    def choose(self, now_s: float) -> str:
        """Return the first usable target, or else the one with the oldest failure. Stale targets come last."""
        for target in self._targets:
            if self._is_usable(target, now_s):
                return target
        return min(self._targets, key=lambda target: (target in self._stale_since_s, self._failed_at_s.get(target, 0)))

    def _is_usable(self, target: str, now_s: float) -> bool:
        failed_at_s = self._failed_at_s.get(target)
        return target not in self._stale_since_s and (failed_at_s is None or now_s - failed_at_s >= FAILURE_COOLDOWN_S)

    def set_stale(self, targets: Collection[str], now_s: float) -> None:
        """Replace the set of stale targets."""
        previous = self._stale_since_s
        self._stale_since_s = {target: previous.get(target, now_s) for target in targets}
        if previous == self._stale_since_s:
            return
        for timeout, target in self._interruptible_blocks.items():
            if not timeout.expired():
                timeout.reschedule(self._interrupt_at_s(target))

    @asynccontextmanager
    async def interrupt_if_stale(self, target: str, *, is_write: bool = False) -> AsyncIterator[None]:
        """Interrupt a block that waits for ``target`` once that node has been stale for ``STALE_GRACE_S``.

        Raises:
            UnavailableError: The block was interrupted.
            OutcomeUnknownError: The block was interrupted, and ``is_write`` is set.
        """
        timeout = asyncio.timeout_at(self._interrupt_at_s(target))
        try:
            async with timeout:
                self._interruptible_blocks[timeout] = target
                try:
                    yield
                finally:
                    del self._interruptible_blocks[timeout]
        except TimeoutError:
            if not timeout.expired():
                raise
            reason = f"{target} has lost contact with the cluster's leader"
            if is_write:
                raise OutcomeUnknownError(f"{reason}; the request may or may not have taken effect") from None
            raise UnavailableError(reason) from None

    def _interrupt_at_s(self, target: str) -> float | None:
        since_s = self._stale_since_s.get(target)
        return since_s + STALE_GRACE_S if since_s is not None else None

    def mark_failed(self, target: str, now_s: float) -> None:
        """Record that a node was unreachable or unavailable, so that others are preferred."""
        self._failed_at_s[target] = now_s
        if self._targets[0] == target:
            self._targets.append(self._targets.pop(0))

    def mark_healthy(self, target: str) -> None:
        """Record that a node responded."""
        self._failed_at_s.pop(target, None)


class NodeDiscovery:
    """A watcher of the cluster topology that keeps a client's routes up to date."""

    def __init__(
        self,
        seeds: Sequence[str],
        routes: Routes,
        stub: StubFactory,
        metadata: MetadataProvider,
        on_leader: Callable[[str], None],
    ) -> None:
        """Configure discovery without starting it.

        Args:
            seeds: The targets that the user configured.
            routes: Receives the discovered targets.
            stub: Returns the stub for a target.
            metadata: Returns the metadata for a call.
            on_leader: Called with the leader's target whenever it changes.
        """
        self._seeds = tuple(seeds)
        self._routes, self._stub, self._metadata, self._on_leader = routes, stub, metadata, on_leader
        self._cluster = ""
        self._targets: dict[str, str] = {}
        """The verified target of each node, by node name."""
        self._probed_at_s: dict[str, float] = {}
        """The time of the last identity probe of each target that has not passed one."""
        self._probing: set[str] = set()
        """The targets whose first response is awaited."""
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._reports: dict[str, pb.TopologyResponse] = {}
        """The latest topology from each verified target that is connected."""
        self._start_timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start discovery unless it is already running."""
        if self._start_timer is None:
            self._start_timer = asyncio.get_running_loop().call_later(DISCOVERY_DELAY_S, self._watch_seeds)

    async def aclose(self) -> None:
        """Stop discovery."""
        if self._start_timer is not None:
            self._start_timer.cancel()
        tasks = list(self._watches.values())
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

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
        backoff = Backoff(SystemRandom().random)
        while True:
            try:
                await self._read_reports(target, backoff)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNAVAILABLE:
                    self._routes.mark_failed(target, _now())
            except UnavailableError:
                pass  # The token provider failed.
            self._reports.pop(target, None)
            self._probing.discard(target)
            self._update()
            if not self._should_reconnect(target):
                del self._watches[target]
                return
            await asyncio.sleep(backoff.next_delay_s())

    def _should_reconnect(self, target: str) -> bool:
        if target in self._seeds:
            return True
        # While no node responds, every known node is a way back into the cluster.
        return target in self._targets.values() and (not self._reports or target in self._advertised())

    async def _read_reports(self, target: str, backoff: Backoff) -> None:
        """Apply the responses of one ``WatchTopology`` call, until it ends or the wrong node responds."""
        call = self._stub(target).WatchTopology(pb.TopologyRequest(), metadata=self._metadata())
        timer = asyncio.get_running_loop().call_later(PROBE_TIMEOUT_S, self._on_silence, target)
        try:
            async for report in call:
                timer.cancel()
                if not self._verify(target, report):
                    return
                backoff.reset()
                self._reports[target] = report
                self._probing.discard(target)
                self._update()
        finally:
            timer.cancel()
            call.cancel()

    def _on_silence(self, target: str) -> None:
        """Stop waiting for a target's first response, and give up on it unless it is a seed or was verified before."""
        self._probing.discard(target)
        if target not in self._seeds and target not in self._targets.values():
            self._watches.pop(target).cancel()
        self._update()

    def _verify(self, target: str, report: pb.TopologyResponse) -> bool:
        """Return whether the expected node of the expected cluster responded. If so, add the target to the routes."""
        self._cluster = self._cluster or report.cluster
        if report.cluster != self._cluster:
            return False
        if target not in self._seeds:
            if self._targets.get(report.node) != target and self._advertised().get(target) != report.node:
                return False
            self._probed_at_s.pop(target, None)
        if self._targets.get(report.node) not in self._seeds or target in self._seeds:
            self._targets[report.node] = target
        self._routes.add(self._targets[report.node])
        return True

    def _advertised(self) -> dict[str, str]:
        """Return the node name for each address that some node advertises."""
        return {node.target: node.name for report in self._reports.values() for node in report.nodes}

    def _update(self) -> None:
        """Derive the leader and the stale nodes from the reports, and probe new addresses."""
        # Wait for the seeds, so that a node reachable through a seed is not also dialed at its advertised address.
        if self._probing.isdisjoint(self._seeds):
            for target, name in self._advertised().items():
                if target not in self._watches and self._targets.get(name) not in self._seeds:
                    self._probe(target)
        newest = max(filter(self._has_live_leader, self._reports.values()), key=_recency, default=None)
        stale = [target for target, report in self._reports.items() if newest and _is_stale(report, newest)]
        self._routes.set_stale(stale, _now())
        leader = self._targets.get(newest.leader) if newest is not None else None
        if leader is not None and leader != self._routes.leader:
            self._on_leader(leader)
        self._routes.leader = leader

    def _has_live_leader(self, report: pb.TopologyResponse) -> bool:
        """Return whether a report names a leader, other than one that has since disconnected or stepped down."""
        target = self._targets.get(report.leader)
        if target is None:
            return bool(report.leader)
        own = self._reports.get(target)
        return own is not None and (own.leader == report.leader or own.term < report.term)

    def _probe(self, target: str) -> None:
        now_s = _now()
        self._probed_at_s = {
            address: probed_s for address, probed_s in self._probed_at_s.items() if now_s - probed_s < PROBE_INTERVAL_S
        }
        if target not in self._probed_at_s and len(self._probed_at_s) < MAX_PROBES:
            self._probed_at_s[target] = now_s
            self._start_watch(target)


def _recency(report: pb.TopologyResponse) -> tuple[int, bool]:
    return report.term, report.node == report.leader


def _is_stale(report: pb.TopologyResponse, newest: pb.TopologyResponse) -> bool:
    """Return whether the node that sent ``report`` cannot serve, although the node that sent ``newest`` can."""
    if not report.leader or report.term < newest.term:
        return True
    # A frozen follower never withdraws its report, but the leader stops listing it.
    return newest.node == newest.leader and all(node.name != report.node for node in newest.nodes)


def _now() -> float:
    return asyncio.get_running_loop().time()
