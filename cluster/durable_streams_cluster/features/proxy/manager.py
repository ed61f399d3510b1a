"""Tracking of upstream responses in flight, and cleanup of responses whose recording process has died."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterator
from random import Random
from uuid import UUID

from durable_streams_cluster.api.interface import Streams
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Overloaded, ShuttingDown
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress.client import Reply
from durable_streams_cluster.features.proxy.leases import LOOK_S, Leases
from durable_streams_cluster.features.proxy.metadata import Ending, Entry, Ledger, Opened
from durable_streams_cluster.features.proxy.recorder import Pump

log = logging.getLogger(__name__)

LAST_S = 1.0
"""The time reserved at the end of shutdown for storing data that was already received."""


class Responses:
    """The owner of this process's recorders, and the access point for responses that other processes record."""

    def __init__(self, config: ProxyConfig, streams: Streams, limits: Limits, clock: Clock, rng: Random) -> None:
        self._config = config
        self._streams = streams
        self._limits = limits
        self._clock = clock
        self._rng = rng
        self._pumps: dict[str, tuple[Pump, asyncio.Task[None]]] = {}
        self._guards: dict[str, tuple[asyncio.Task[None], int]] = {}
        """The monitor task and the number of local live readers, for each response that another process records."""
        self._asking = 0
        self._draining = False
        self._leases = Leases(streams, self._id(), clock, lambda: bool(self._pumps or self._asking))
        self.ledger = Ledger(streams)

    def _id(self) -> str:
        return str(UUID(int=self._rng.getrandbits(128), version=4))

    # ------------------------------------------------------------------------------------------------------ recording

    @contextlib.contextmanager
    def room(self) -> Iterator[None]:
        """Reserve capacity for one upstream request. Raises Overloaded or ShuttingDown."""
        if self._draining:
            raise ShuttingDown("this node is shutting down; the upstream request was not sent")
        if self._asking + len(self._pumps) >= self._config.max_requests:
            limit = self._config.max_requests
            raise Overloaded(f"too many upstream requests in flight (limit {limit}); the request was not sent")
        self._asking += 1
        try:
            yield
        finally:
            self._asking -= 1

    async def store(self, reply: Reply, content_type: str, owner: str | None) -> tuple[str, int]:
        """Start recording a response body in the background. Call this inside ``room``.

        Args:
            reply: The upstream response.
            content_type: The content type of the upstream response.
            owner: The principal that owns the streams, if the request has one.

        Returns:
            The response ID, and the Unix time in seconds at which the recording expires.

        Raises:
            ClusterError: The cluster is unavailable. Nothing is recorded.
            RefusedError: A stream could not be created. Nothing is recorded.
        """
        response, expires_s = self._id(), self._clock.wall_ms() // 1000 + self._config.ttl_s
        await self._leases.hold()
        await self.ledger.open(response, Opened(content_type, self._leases.owner), expires_s * 1000, owner)
        sizes = self._config.max_bytes, self._limits.max_append_bytes
        pump = Pump(self._streams, self.ledger, response, reply, *sizes)
        task = asyncio.create_task(pump.run(), name="proxy recorder")
        self._pumps[response] = pump, task
        task.add_done_callback(lambda done: self._ended(response, done))
        return response, expires_s

    def _ended(self, response: str, task: asyncio.Task[None]) -> None:
        del self._pumps[response]
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("failed to record upstream response", exc_info=error, extra={"fields": {"response_id": response}})

    def drain(self) -> None:
        """Reject new upstream requests."""
        self._draining = True

    async def finish(self, timeout_s: float) -> None:
        """Wait for recordings in flight, and end the remaining ones with an error before ``timeout_s`` expires."""
        self.drain()
        tasks = [task for _, task in self._pumps.values()]
        if tasks:
            await asyncio.wait(tasks, timeout=max(0.0, timeout_s - LAST_S))
        for pump, _ in self._pumps.values():
            pump.stop(Ending.ERROR)
        left = [task for _, task in self._pumps.values()]
        if left:
            log.warning("shutdown is truncating upstream responses", extra={"fields": {"responses": len(left)}})
            await asyncio.wait(left, timeout=LAST_S)
        ending = [*(task for _, task in self._pumps.values()), *(task for task, _ in self._guards.values())]
        for task in ending:
            task.cancel()
        await asyncio.gather(*ending, return_exceptions=True)
        await self._leases.aclose()

    # -------------------------------------------------------------------------------------------------------- reading

    async def find(self, response: str) -> Entry | None:
        """Return a response's metadata, or None if the response does not exist.

        If the recording process has lost its lease, this first closes the body.

        Raises:
            ClusterError: The cluster is unavailable.
        """
        entry = await self.ledger.find(response)
        if entry is None or entry.closed or response in self._pumps or await self._leases.lives(entry.opened.owner):
            return entry
        await self.ledger.settle(response, Ending.ERROR)
        return await self.ledger.find(response, fresh=True)

    @contextlib.asynccontextmanager
    async def read(self, response: str, entry: Entry) -> AsyncIterator[None]:
        """Monitor a response during a live read, so that the read ends if the recording process dies."""
        if entry.closed or response in self._pumps:
            yield
            return
        task, readers = self._guards.get(response) or (asyncio.create_task(self._guard(response)), 0)
        self._guards[response] = task, readers + 1
        try:
            yield
        finally:
            task, readers = self._guards[response]
            self._guards[response] = task, readers - 1
            if readers == 1:
                del self._guards[response]
                task.cancel()

    async def _guard(self, response: str) -> None:
        entry: Entry | None = None
        while entry is None or not entry.closed:
            await asyncio.sleep(LOOK_S)
            with contextlib.suppress(ClusterError):  # While the cluster is unavailable, readers are stalled anyway.
                entry = await self.find(response)
                if entry is None:
                    return
