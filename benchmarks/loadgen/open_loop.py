"""An open-loop load generator, whose schedule does not depend on the server's responses."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager

from benchmarks.loadgen.wrk import LoadError
from tests.support.raw_http import Connection
from tests.support.server_process import LOOPBACK

CONNECTIONS = 64


class OpenLoopLoad:
    """A generator that sends appends to one node at a fixed rate, up to ``total``, while ``running()`` is active.

    ``make_append`` maps an append's index to its request target and body.
    """

    def __init__(
        self,
        port: int,
        rate: float,
        make_append: Callable[[int], tuple[str, bytes]],
        headers: Mapping[str, str],
        total: float,
    ) -> None:
        self._port = port
        self._rate = rate
        self._make_append = make_append
        self._headers = headers
        self._total = total
        self._queue: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue()

    async def _send_loop(self) -> None:
        connection = Connection(LOOPBACK, self._port)
        while True:
            target, body = await self._queue.get()
            response = await connection.request("POST", target, self._headers, body)
            if response.status != 204:
                raise LoadError(f"append failed with HTTP {response.status}: {response.body[:200]!r}")

    async def _schedule_loop(self) -> None:
        started = time.monotonic()
        sent = 0
        while True:
            await asyncio.sleep(0.005)
            for index in range(sent, int(min(self._total, (time.monotonic() - started) * self._rate))):
                self._queue.put_nowait(self._make_append(index))
                sent = index + 1

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._send_loop()) for _ in range(CONNECTIONS)]
            tasks.append(group.create_task(self._schedule_loop()))
            yield
            for task in tasks:
                task.cancel()
