"""An open-loop load generator. Latency includes client-side queueing, which avoids coordinated omission."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from benchmarks.loadgen.wrk import LoadError
from tests.robustness.crash.wire import Connection
from tests.support.server_process import LOOPBACK

CONNECTIONS = 64
SETTLE_S = 300.0
KIND = {"content-type": "application/octet-stream"}


class Pace:
    """A generator that sends appends to one node at a fixed rate, up to ``total``, while ``running()`` is active.

    ``make`` maps an append's index to its request target and body.
    """

    def __init__(
        self,
        port: int,
        rate: float,
        make: Callable[[int], tuple[str, bytes]],
        kind: Mapping[str, str] = KIND,
        total: float = math.inf,
    ) -> None:
        self._port = port
        self._rate = rate
        self._make = make
        self._kind = kind
        self._total = total
        self._due: asyncio.Queue[tuple[float, str, bytes]] = asyncio.Queue()
        self.acked = 0
        self.begin()

    def begin(self) -> None:
        """Start a new measurement interval."""
        self._begun = self.last = time.monotonic()
        self.stall_s = 0.0
        self.taken_ms: list[float] = []

    async def settle(self) -> None:
        """Wait for the backlog to drain, then start a new interval, so that earlier load does not affect it.

        Raises:
            LoadError: The node cannot sustain the rate.
        """
        deadline = time.monotonic() + SETTLE_S
        while not self._due.empty():
            if time.monotonic() > deadline:
                raise LoadError(f"{self._due.qsize()} appends are still queued after {SETTLE_S:.0f} s; lower --rate")
            await asyncio.sleep(0.1)
        self.begin()

    @property
    def acked_per_s(self) -> float:
        """Acknowledged appends per second in the current interval."""
        return len(self.taken_ms) / (time.monotonic() - self._begun)

    @property
    def stalled_s(self) -> float:
        """The longest gap between acknowledgements in the current interval, including the ongoing gap."""
        return max(self.stall_s, time.monotonic() - self.last)

    async def _send(self) -> None:
        connection = Connection(LOOPBACK, self._port)
        while True:
            due, target, body = await self._due.get()
            answer = await connection.request("POST", target, self._kind, body)
            if answer.status != 204:
                raise LoadError(f"append failed with HTTP {answer.status}: {answer.body[:200]!r}")
            now = time.monotonic()
            self.taken_ms.append((now - due) * 1000)
            self.stall_s, self.last = max(self.stall_s, now - self.last), now
            self.acked += 1

    async def _ticks(self) -> None:
        begun, sent = time.monotonic(), 0
        while True:
            await asyncio.sleep(0.005)
            for number in range(sent, int(min(self._total, (time.monotonic() - begun) * self._rate))):
                self._due.put_nowait((time.monotonic(), *self._make(number)))
                sent = number + 1

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._send()) for _ in range(CONNECTIONS)]
            tasks.append(group.create_task(self._ticks()))
            yield
            for each in tasks:
                each.cancel()
