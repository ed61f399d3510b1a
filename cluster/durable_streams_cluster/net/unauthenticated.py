"""The budget of the connections that have not presented valid credentials.

A listener cannot tell a legitimate client from an attacker until it has read the credentials. Rejecting new connections
would therefore lock out both. Instead, the listener always admits a new connection and evicts an unauthenticated one.
The victim comes from the host with the most such connections, so a flood from one host evicts only itself.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import NamedTuple

from durable_streams_cluster.common.limits import UnauthenticatedLimits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage

GRACE_S = 2.0
"""Time that a connection has to authenticate before it counts against the connection budget.

Without it, a burst of legitimate clients would evict each other.
"""
BURST_S = 0.1
"""Unused permits accumulate for at most this long."""


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


class _Member(NamedTuple):
    host: str
    opened_s: float
    abort: Callable[[], None]


class UnauthenticatedPool:
    """A pool that limits the number, memory use and rate of a listener's unauthenticated connections.

    A rate limiter grants permits to the connections in round-robin order. The listener defines how much work each
    permit allows, such as one request.
    """

    def __init__(
        self, limits: UnauthenticatedLimits, registry: LimitRegistry, now_s: Callable[[], float] = _loop_time
    ) -> None:
        """Create an empty pool. ``now_s`` returns the monotonic time that determines the age of connections."""
        self.limits = limits
        self._now_s = now_s
        self._members: dict[Hashable, _Member] = {}
        self._by_host: dict[str, OrderedDict[Hashable, None]] = {}
        """The connections of each host, oldest first."""
        self._buffered: dict[Hashable, int] = {}
        self._buffered_bytes = 0
        self._waiting: OrderedDict[Hashable, list[Callable[[], None]]] = OrderedDict()
        """The work that waits for a permit, by connection, in arrival order."""
        self._next_permit_s = float("-inf")
        self._timer: asyncio.TimerHandle | None = None
        self._registry = registry
        registry.register(Limit.UNAUTHENTICATED_CONNECTIONS, lambda: Usage(len(self._members), limits.connections))
        registry.register(
            Limit.UNAUTHENTICATED_BUFFER_BYTES, lambda: Usage(self._buffered_bytes, limits.buffered_bytes)
        )

    def add(self, connection: Hashable, host: str, abort: Callable[[], None]) -> None:
        """Add a new connection. ``abort`` must close it and make room before returning."""
        self._members[connection] = _Member(host, self._now_s(), abort)
        self._by_host.setdefault(host, OrderedDict())[connection] = None

    def discard(self, connection: Hashable) -> None:
        """Remove a connection that has authenticated or closed. Its waiting work runs without a permit."""
        member = self._members.pop(connection, None)
        if member is None:
            return
        del self._by_host[member.host][connection]
        if not self._by_host[member.host]:
            del self._by_host[member.host]
        self._buffered_bytes -= self._buffered.pop(connection, 0)
        for work in self._waiting.pop(connection, ()):
            asyncio.get_running_loop().call_soon(work)

    def evict(self) -> bool:
        """Make room for one connection. Return False if the pool is empty."""
        if not self._members:
            return False
        connections = max(self._by_host.values(), key=len)
        self._abort(next(iter(connections)), Limit.UNAUTHENTICATED_CONNECTIONS)
        return True

    def trim(self) -> None:
        """Evict the connections that exceed the budget after their grace period. Call this about once per second."""
        cutoff_s = self._now_s() - GRACE_S
        overdue = [
            (rank, connection)
            for connections in self._by_host.values()
            for rank, connection in enumerate(connections)
            if self._members[connection].opened_s <= cutoff_s
        ]
        # Every host keeps its first connection before any host keeps a second one.
        overdue.sort(key=lambda entry: entry[0])
        for _, connection in overdue[self.limits.connections :]:
            self._abort(connection, Limit.UNAUTHENTICATED_CONNECTIONS)

    def set_buffered_bytes(self, connection: Hashable, size: int) -> None:
        """Record the memory that a connection holds, and evict the largest holders if the total exceeds the budget.

        A single holder may exceed the budget, so that the largest legal response can still be sent.
        """
        if connection not in self._members:
            return
        self._buffered_bytes += size - self._buffered.pop(connection, 0)
        if size:
            self._buffered[connection] = size
        while self._buffered_bytes > self.limits.buffered_bytes and len(self._buffered) > 1:
            self._abort(max(self._buffered, key=self._buffered.__getitem__), Limit.UNAUTHENTICATED_BUFFER_BYTES)

    def run_rate_limited(self, connection: Hashable, work: Callable[[], None]) -> None:
        """Run ``work`` in a later event loop iteration, once the connection gets a permit."""
        loop = asyncio.get_running_loop()
        if connection not in self._members:
            loop.call_soon(work)
            return
        self._waiting.setdefault(connection, []).append(work)
        if self._timer is None:
            self._timer = loop.call_later(0, self._grant_permits)

    def _grant_permits(self) -> None:
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        self._next_permit_s = max(self._next_permit_s, now_s - BURST_S)
        while self._waiting and self._next_permit_s <= now_s:
            for work in self._waiting.popitem(last=False)[1]:
                self._next_permit_s += 1 / self.limits.permits_per_s
                loop.call_soon(work)
        self._timer = loop.call_later(self._next_permit_s - now_s, self._grant_permits) if self._waiting else None

    def _abort(self, connection: Hashable, limit: Limit) -> None:
        self._registry.rejections[limit] += 1
        abort = self._members[connection].abort
        self.discard(connection)
        abort()
