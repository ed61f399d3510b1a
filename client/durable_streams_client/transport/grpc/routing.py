"""Node selection.

``Routes`` chooses the node for each call to one shard. ``RoutingTable`` finds the ``Routes`` of a path. Any node serves
any path, so a poor choice costs only a hop. ``discovery`` keeps both up to date.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from itertools import chain
from typing import TYPE_CHECKING

import grpc

from durable_streams_client.errors import DurableStreamError, OutcomeUnknownError, UnavailableError
from durable_streams_client.transport.deployment import DeploymentPin
from durable_streams_client.transport.grpc import codec
from durable_streams_proto.slots import SlotMap

if TYPE_CHECKING:
    from durable_streams_proto.v1.streams_pb2_grpc import StreamsAsyncStub

FAILURE_COOLDOWN_S = 3.0
"""The time for which a failed node is skipped, if there is another one."""
STALE_GRACE_S = 0.5
"""The time for which calls to a stale node continue. After an election, a healthy node is stale for a moment too."""
SLOW_PAGE_S = 5.0
"""A page that takes this long shows that the link to its address is congested."""

StubFactory = Callable[[str], "StreamsAsyncStub"]
"""A function that returns the stub for a target."""
MetadataProvider = Callable[[], tuple[tuple[str, str], ...]]
"""A function that returns the metadata for one call."""


class Endpoint:
    """The state that all calls of a client to one address share.

    Attributes:
        has_answered: Whether a server has ever answered at this address.
        incoming_bytes: The total size of the pages in transit. An unannounced page counts with its maximum size.
        allowance_factor: The multiplier for the time that a page may take. See ``SilenceTimer``.
    """

    def __init__(self, target: str) -> None:
        self._target = target
        self.has_answered = False
        self.incoming_bytes = 0
        self.allowance_factor = 1
        self._congested_until_s = -math.inf

    def record_page_wait(self, waited_s: float, now_s: float) -> None:
        """Record the time that a page has taken so far. The page is in transit, or has just arrived.

        After a slow page, the link counts as congested for the same time again. Even a cancelled page occupies the
        link until the network's buffers have drained.
        """
        if waited_s >= SLOW_PAGE_S:
            self._congested_until_s = max(self._congested_until_s, now_s + waited_s)

    def is_congested(self, now_s: float) -> bool:
        """Return whether a response may be queued behind slow pages."""
        return now_s < self._congested_until_s

    def decode_status(self, error: grpc.aio.AioRpcError, *, is_write: bool = False) -> DurableStreamError:
        """Return the exception for the status of a call to this address."""
        if codec.ERROR_TRAILER in dict(error.trailing_metadata() or ()):
            self.has_answered = True
        return codec.decode_status(self._target, error, is_write=is_write, has_answered=self.has_answered)


class Routes:
    """The nodes through which one shard can be reached, their recent failures, and the shard's leader.

    Calls go to the same node until it fails, which keeps writes to a stream in order. Clients start at different nodes
    to spread the load.
    """

    def __init__(self, targets: Sequence[str], first: int = 0) -> None:
        """Start with the target at index ``first``, modulo the number of targets. ``targets`` must not be empty."""
        assert targets
        first %= len(targets)
        self._targets = [*targets[first:], *targets[:first]]
        self._members: Sequence[str] = ()
        self._failed_at_s: dict[str, float] = {}
        self._stale_since_s: dict[str, float] = {}
        self._interruptible_blocks: dict[asyncio.Timeout, str] = {}
        """The timeout and the target of each active ``interrupt_if_stale`` block."""
        self.leader: str | None = None
        """The leader's target, if known. Writing to the leader saves a hop."""
        self.pin = DeploymentPin()
        """Shared by all routes of a client."""
        self._endpoints: dict[str, Endpoint] = {}

    def endpoint(self, target: str) -> Endpoint:
        """Return the state of an address, which all routes of a client share."""
        if target not in self._endpoints:
            self._endpoints[target] = Endpoint(target)
        return self._endpoints[target]

    def has_congested_link(self, now_s: float) -> bool:
        """Return whether the link to any address is congested."""
        return any(endpoint.is_congested(now_s) for endpoint in self._endpoints.values())

    def add(self, target: str) -> None:
        """Add a target with the lowest priority, unless it is already known."""
        if target not in self._targets:
            self._targets.append(target)

    def copy_targets(self) -> Routes:
        """Return new routes that have the same targets in the same order, and no record of their failures."""
        routes = Routes(self._targets)
        routes._endpoints = self._endpoints
        return routes

    def set_members(self, targets: Sequence[str]) -> None:
        """Prefer these targets, in this order, because they belong to the shard. The others need a hop to reach it."""
        self._members = targets

    def has_better_reader(self, target: str, now_s: float) -> bool:
        """Return whether ``target`` is outside the shard, although one of the shard's members is usable."""
        return target not in self._members and any(self._is_usable(member, now_s) for member in self._members)

    def has_better_writer(self, target: str, now_s: float) -> bool:
        """Return whether the leader is usable and is not ``target``."""
        return self.leader is not None and self.leader != target and self._is_usable(self.leader, now_s)

    def choose_for_writes(self, now_s: float) -> str:
        """Return the leader if it is known and usable. Otherwise choose as for reads."""
        return self.leader if self.leader is not None and self._is_usable(self.leader, now_s) else self.choose(now_s)

    def choose(self, now_s: float) -> str:
        """Return the first usable member or target, or else the one with the oldest failure. Stale ones come last."""
        for target in chain(self._members, self._targets):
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
        self.endpoint(target).has_answered = True


class RoutingTable:
    """The routes to each shard that the client has used.

    Each shard has its own record of failures. A node that reports one shard as unavailable still serves the others.

    Attributes:
        default: The routes for calls that concern no single stream, and for all calls while only one shard is known.
        shards: The routes of the shards in use, by shard number. It stays empty with one shard.
        slots: The assignment of slots to shards. It is replaced when a node reports another shard count.
        on_new_shard: Called after a shard has been added to ``shards``.
    """

    def __init__(self, seeds: Sequence[str], first: int = 0) -> None:
        """Start with one shard. See ``Routes`` for the arguments."""
        self.default = Routes(seeds, first)
        self.shards: dict[int, Routes] = {}
        self.slots = SlotMap.even(1)
        self.on_new_shard: Callable[[], None] = lambda: None

    def routes_for(self, path: str) -> Routes:
        """Return the routes to the shard that stores the stream at ``path``."""
        if self.slots.shard_count == 1:
            return self.default
        return self.routes_of(self.slots.shard_of(path))

    def routes_of(self, shard: int) -> Routes:
        """Return the routes to one of several shards, and start to use that shard."""
        if shard not in self.shards:
            self.shards[shard] = self.default.copy_targets()
            self.shards[shard].pin = self.default.pin
            self.on_new_shard()
        return self.shards[shard]

    def all_routes(self) -> list[Routes]:
        """Return the default routes and those of each shard in use."""
        return [self.default, *self.shards.values()]
