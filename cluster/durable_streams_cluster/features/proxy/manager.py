"""Responses of other servers under way: each has a pump, and is ended by whoever finds that it has none."""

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
"""For what was received until the end to be stored."""


class Responses:
    """Those that this process stores, and a view of all others."""

    def __init__(self, config: ProxyConfig, streams: Streams, limits: Limits, clock: Clock, rng: Random) -> None:
        self._config = config
        self._streams = streams
        self._limits = limits
        self._clock = clock
        self._rng = rng
        self._pumps: dict[str, tuple[Pump, asyncio.Task[None]]] = {}
        self._guards: dict[str, tuple[asyncio.Task[None], int]] = {}
        """Of responses that others store and somebody reads here: who looks after them, and for how many."""
        self._asking = 0
        self._draining = False
        self._leases = Leases(streams, self._id(), clock, lambda: bool(self._pumps or self._asking))
        self.ledger = Ledger(streams)

    def _id(self) -> str:
        return str(UUID(int=self._rng.getrandbits(128), version=4))

    # -------------------------------------------------------------------------------------------------------- storing

    @contextlib.contextmanager
    def room(self) -> Iterator[None]:
        """For one more. Raises Overloaded, ShuttingDown."""
        if self._draining:
            raise ShuttingDown("this node is shutting down; nobody was asked")
        if self._asking + len(self._pumps) >= self._config.max_requests:
            raise Overloaded(f"{self._config.max_requests} requests to other servers are under way; nobody was asked")
        self._asking += 1
        try:
            yield
        finally:
            self._asking -= 1

    async def store(self, reply: Reply, content_type: str, owner: str | None) -> tuple[str, int]:
        """Store the body as it comes, from now on; the response's id, and the Unix second at which it is gone.

        To be called with ``room``. ``owner``: who asked for it, if that is known.

        Raises:
            ClusterError: nothing is stored.
            RefusedError: neither.
        """
        response, expires_s = self._id(), self._clock.wall_ms() // 1000 + self._config.ttl_s
        await self._leases.hold()
        await self.ledger.open(response, Opened(content_type, self._leases.owner), expires_s * 1000, owner)
        sizes = self._config.max_bytes, self._limits.max_append_bytes
        pump = Pump(self._streams, self.ledger, response, reply, *sizes)
        task = asyncio.create_task(pump.run(), name="proxy pump")
        self._pumps[response] = pump, task
        task.add_done_callback(lambda done: self._ended(response, done))
        return response, expires_s

    def _ended(self, response: str, task: asyncio.Task[None]) -> None:
        del self._pumps[response]
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("a response was not stored to its end: %s", response, exc_info=error)

    def drain(self) -> None:
        """Begin no more."""
        self._draining = True

    async def finish(self, timeout_s: float) -> None:
        """Let those under way come to their end, or end them before the time is up."""
        self.drain()
        tasks = [task for _, task in self._pumps.values()]
        if tasks:
            await asyncio.wait(tasks, timeout=max(0.0, timeout_s - LAST_S))
        for pump, _ in self._pumps.values():
            pump.stop(Ending.ERROR)
        left = [task for _, task in self._pumps.values()]
        if left:
            log.warning("%d responses of other servers end here, incomplete", len(left))
            await asyncio.wait(left, timeout=LAST_S)
        ending = [*(task for _, task in self._pumps.values()), *(task for task, _ in self._guards.values())]
        for task in ending:
            task.cancel()
        await asyncio.gather(*ending, return_exceptions=True)
        await self._leases.aclose()

    # -------------------------------------------------------------------------------------------------------- looking

    async def find(self, response: str) -> Entry | None:
        """What is known of a response, whose body is closed if nobody is left who could add to it. None: it is gone.

        Raises ClusterError.
        """
        entry = await self.ledger.find(response)
        if entry is None or entry.closed or response in self._pumps or await self._leases.lives(entry.opened.owner):
            return entry
        await self.ledger.settle(response, Ending.ERROR)
        return await self.ledger.find(response, fresh=True)

    @contextlib.asynccontextmanager
    async def read(self, response: str, entry: Entry) -> AsyncIterator[None]:
        """While a response is read live: see to it that it ends, should the one who stores it die."""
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
            with contextlib.suppress(ClusterError):  # Then nobody reads anything new, either.
                entry = await self.find(response)
                if entry is None:
                    return
