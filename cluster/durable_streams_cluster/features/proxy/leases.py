"""Liveness leases of the processes that record responses.

Each process keeps an empty stream with a TTL of a few seconds alive by reading it (PROTOCOL 5.1). Other processes check
whether that stream exists. Only the cluster decides on expiry, so no clocks are compared. A process that is wrongly
considered dead loses no acknowledged data: its responses are closed, which it discovers with its next append.
"""

import asyncio
import contextlib
from collections.abc import Callable

from durable_streams_cluster.api.interface import Described, From, Page, Streams
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.streams.commands import Create

LIFE_S = 4
RENEWAL_S = 1.0
LOOK_S = 1.0
"""How long a successful liveness check is cached, and how often a live read repeats the check."""
REMEMBERED = 1000
"""The maximum number of processes in the liveness cache."""


class Leases:
    """The lease of this process, and a cached view of the leases of other processes."""

    def __init__(self, streams: Streams, owner: str, clock: Clock, wanted: Callable[[], bool]) -> None:
        """Create the manager without acquiring the lease.

        Args:
            streams: The stream service that stores the leases.
            owner: The ID of this process. It must never have been used before.
            clock: The clock for the liveness cache.
            wanted: A function that returns whether this process still needs its lease.
        """
        self.owner = owner
        self._streams = streams
        self._clock = clock
        self._wanted = wanted
        self._renewing: asyncio.Task[None] | None = None
        self._seen: dict[str, int] = {}
        """The monotonic time (ms) at which each process was last seen alive.

        Negative results are not cached, because an idle process reacquires its lease with its next response.
        """

    async def hold(self) -> None:
        """Acquire the lease, and renew it in the background while it is needed. Raises ClusterError."""
        if self._renewing is None or self._renewing.done():
            await self._renew()
            self._renewing = asyncio.create_task(self._keep_on(), name="proxy lease")

    async def aclose(self) -> None:
        """Stop renewing the lease, which then expires."""
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.wait({self._renewing})

    async def lives(self, owner: str) -> bool:
        """Return whether a process holds its lease, or did within the last second. Raises ClusterError."""
        if owner == self.owner:
            return True
        now_ms = self._clock.steady_ms()
        seen_ms = self._seen.get(owner)
        if seen_ms is not None and now_ms - seen_ms < LOOK_S * 1000:
            return True
        if not isinstance(await self._streams.head(_path(owner)), Described):
            return False
        if len(self._seen) >= REMEMBERED:
            self._seen.clear()
        self._seen[owner] = now_ms
        return True

    async def _keep_on(self) -> None:
        await asyncio.sleep(RENEWAL_S)
        while self._wanted():
            with contextlib.suppress(ClusterError):  # While the cluster is unavailable, others cannot see an expiry.
                await self._renew()
            await asyncio.sleep(RENEWAL_S)

    async def _renew(self) -> None:
        if not isinstance(await self._streams.read(_path(self.owner), From.NOW), Page):
            await self._streams.create(Create(_path(self.owner), "text/plain", LIFE_S, None, False, b"", None))


def _path(owner: str) -> str:
    return f"__ds/proxy-owners/{owner}"
