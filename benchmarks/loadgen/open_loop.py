"""An open-loop load generator. Latency includes client-side queueing, which avoids coordinated omission."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from benchmarks.loadgen.wrk import LoadError
from tests.support.raw_http import Connection
from tests.support.server_process import LOOPBACK

CONNECTIONS = 64
DRAIN_TIMEOUT_S = 300.0
HEADERS = {"content-type": "application/octet-stream"}


class OpenLoopLoad:
    """A generator that sends appends to one node at a fixed rate, up to ``total``, while ``running()`` is active.

    ``make_append`` maps an append's index to its request target and body.
    """

    def __init__(
        self,
        port: int,
        rate: float,
        make_append: Callable[[int], tuple[str, bytes]],
        headers: Mapping[str, str] = HEADERS,
        total: float = math.inf,
    ) -> None:
        self._port = port
        self._rate = rate
        self._make_append = make_append
        self._headers = headers
        self._total = total
        self._queue: asyncio.Queue[tuple[float, str, bytes]] = asyncio.Queue()
        self.acked = 0
        self.reset_stats()

    def reset_stats(self) -> None:
        """Start a new measurement interval."""
        self._interval_start = self.last_ack_time = time.monotonic()
        self._max_gap_s = 0.0
        self.latencies_ms: list[float] = []

    async def drain(self) -> None:
        """Wait for the backlog to drain, then start a new interval, so that earlier load does not affect it.

        Raises:
            LoadError: The node cannot sustain the rate.
        """
        deadline = time.monotonic() + DRAIN_TIMEOUT_S
        while not self._queue.empty():
            if time.monotonic() > deadline:
                raise LoadError(
                    f"{self._queue.qsize()} appends are still queued after {DRAIN_TIMEOUT_S:.0f} s; lower --rate"
                )
            await asyncio.sleep(0.1)
        self.reset_stats()

    @property
    def acked_per_s(self) -> float:
        """Acknowledged appends per second in the current interval."""
        return len(self.latencies_ms) / (time.monotonic() - self._interval_start)

    @property
    def max_stall_s(self) -> float:
        """The longest gap between acknowledgements in the current interval, including the ongoing gap."""
        return max(self._max_gap_s, time.monotonic() - self.last_ack_time)

    async def _send_loop(self) -> None:
        connection = Connection(LOOPBACK, self._port)
        while True:
            due, target, body = await self._queue.get()
            response = await connection.request("POST", target, self._headers, body)
            if response.status != 204:
                raise LoadError(f"append failed with HTTP {response.status}: {response.body[:200]!r}")
            now = time.monotonic()
            self.latencies_ms.append((now - due) * 1000)
            self._max_gap_s = max(self._max_gap_s, now - self.last_ack_time)
            self.last_ack_time = now
            self.acked += 1

    async def _schedule_loop(self) -> None:
        started = time.monotonic()
        sent = 0
        while True:
            await asyncio.sleep(0.005)
            for index in range(sent, int(min(self._total, (time.monotonic() - started) * self._rate))):
                self._queue.put_nowait((time.monotonic(), *self._make_append(index)))
                sent = index + 1

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._send_loop()) for _ in range(CONNECTIONS)]
            tasks.append(group.create_task(self._schedule_loop()))
            yield
            for task in tasks:
                task.cancel()
