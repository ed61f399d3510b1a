"""Liveness leases of the processes that record responses.

A lease is an empty stream with a TTL of a few seconds. A process renews its lease by reading it (PROTOCOL 5.1). Other
processes check whether that stream exists. Only the cluster decides on expiry, so no clocks are compared.

A process that is wrongly considered dead loses no acknowledged data: its responses are closed, which it discovers with
its next append.
"""

import asyncio
from collections.abc import Callable

from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo, StreamService
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.telemetry.supervisor import Supervisor

LEASE_TTL_S = 4
RENEWAL_INTERVAL_S = 1.0
LIVENESS_CHECK_INTERVAL_S = 1.0
"""The cache lifetime of a successful liveness check, and the interval at which a live read repeats it."""
MAX_CACHED_PROCESSES = 1000
"""The maximum number of processes in the liveness cache."""


class LeaseManager:
    """The lease of this process, and a cached view of the leases of other processes."""

    def __init__(
        self,
        streams: StreamService,
        process_id: str,
        clock: Clock,
        supervisor: Supervisor,
        is_needed: Callable[[], bool],
    ) -> None:
        """Create the manager without acquiring the lease.

        Args:
            streams: The stream service that stores the leases.
            process_id: The ID of this process. It must never have been used before.
            clock: The clock for the liveness cache.
            supervisor: Handles failed renewals.
            is_needed: A function that returns whether this process still needs its lease.
        """
        self.process_id = process_id
        self._streams = streams
        self._clock = clock
        self._supervisor = supervisor
        self._is_needed = is_needed
        self._renewal_task: asyncio.Task[None] | None = None
        self._last_seen_ms: dict[str, int] = {}
        """The monotonic time (ms) at which each process was last seen alive.

        Negative results are not cached, because an idle process reacquires its lease with its next response.
        """

    async def acquire(self) -> None:
        """Acquire the lease, and renew it in the background while it is needed. Raises ClusterError."""
        if self._renewal_task is None or self._renewal_task.done():
            await self._renew()
            self._renewal_task = asyncio.create_task(self._renew_loop(), name="proxy lease")

    async def aclose(self) -> None:
        """Stop renewing the lease, which then expires."""
        if self._renewal_task is not None:
            self._renewal_task.cancel()
            await asyncio.wait({self._renewal_task})

    async def is_alive(self, process_id: str) -> bool:
        """Return whether a process holds its lease, or did within the last second. Raises ClusterError."""
        if process_id == self.process_id:
            return True
        now_ms = self._clock.monotonic_ms()
        seen_ms = self._last_seen_ms.get(process_id)
        if seen_ms is not None and now_ms - seen_ms < LIVENESS_CHECK_INTERVAL_S * 1000:
            return True
        if not isinstance(await self._streams.head(_lease_path(process_id)), StreamInfo):
            return False
        if len(self._last_seen_ms) >= MAX_CACHED_PROCESSES:
            self._last_seen_ms.clear()
        self._last_seen_ms[process_id] = now_ms
        return True

    async def _renew_loop(self) -> None:
        await asyncio.sleep(RENEWAL_INTERVAL_S)
        while self._is_needed():
            # Keep renewing after a failure. If the cluster is unavailable, other processes cannot check the lease
            # either, so they do not consider this process dead during the outage.
            with self._supervisor.report_errors("proxy-lease"):
                await self._renew()
            await asyncio.sleep(RENEWAL_INTERVAL_S)

    async def _renew(self) -> None:
        if not isinstance(await self._streams.read(_lease_path(self.process_id), OffsetSentinel.NOW), Page):
            await self._streams.create(
                Create(_lease_path(self.process_id), "text/plain", LEASE_TTL_S, None, False, b"", None)
            )


def _lease_path(process_id: str) -> str:
    return f"__ds/proxy-owners/{process_id}"
