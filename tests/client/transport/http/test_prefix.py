"""The requests with which the HTTP transport resumes a prefix, against a node in virtual time."""

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from durable_streams_client import START, PrefixEvent
from durable_streams_client.streams.prefix import PrefixFollower
from durable_streams_client.transport.http.prefix import PrefixRead
from durable_streams_client.transport.http.sse import Event
from durable_streams_client.transport.retry_warning import RetryLog
from durable_streams_cluster.streams.commands import Append, Delete
from tests.client.streams.test_prefix import take
from tests.cluster.http_api.multiplex.test_prefixes import put
from tests.support.multiplex import MultiplexedRead
from tests.support.virtual_time_node import append, start_node

pytestmark = pytest.mark.loop("virtual")


class ShortResponses:
    """A transport whose responses end after a second. It can shift the time at which the client resumes."""

    watch_includes_data = True

    def __init__(self, app: Any, clock_error_ms: int = 0) -> None:
        self._app = app
        self._clock_error_ms = clock_error_ms
        self.body_sizes: list[int] = []

    async def watch_prefix(self, prefix: str, offset: str, known: Any, emit: Any) -> None:
        await PrefixRead(prefix, known, emit, self._send).run(offset)

    async def _send(self, body: bytes) -> AsyncGenerator[Event]:
        self.body_sizes.append(len(body))
        request = json.loads(body)
        for prefix in request["prefixes"]:
            if prefix["lastReportedAt"]:
                prefix["lastReportedAt"] += self._clock_error_ms
        read = MultiplexedRead(self._app, *request["streams"], prefixes=request["prefixes"])
        try:
            await asyncio.sleep(0.5)
            for event in read.events():
                yield Event(type=event.name, data=event.data.encode(), id=event.label)
            await asyncio.sleep(0.5)
        finally:
            await read.close()


@asynccontextmanager
async def following(transport: ShortResponses) -> AsyncIterator[AsyncIterator[PrefixEvent]]:
    session: Any = SimpleNamespace(transport=transport, retry_log=RetryLog())
    async with aclosing(PrefixFollower(session, "runs/", START).events()) as events:
        yield events


async def test_requests_omit_finished_streams_and_divide_open_ones() -> None:
    world = await start_node()
    paths = [f"runs/{number:0200}" for number in range(60)]
    for path in paths:
        await put(world.streams, path, b"")
    transport = ShortResponses(world.app)
    async with following(transport) as events:
        await take(events, len(paths) + 1)
        await asyncio.sleep(2)
        for path in paths:
            await world.streams.submit(Append(path, "text/plain", b"x", True, None, None))
        assert await take(events, 2 * len(paths)) == {path: [b"x", "Closed"] for path in paths}
        await asyncio.sleep(3)
    assert 4096 < max(transport.body_sizes) <= 8192
    assert transport.body_sizes[-1] < 200


@pytest.mark.parametrize("clock_error_ms", [-60_000, 0, 60_000])
async def test_resumes_exactly_with_any_clock(clock_error_ms: int) -> None:
    world = await start_node()
    await put(world.streams, "runs/open", b"1")
    for name in ("finished", "deleted", "replaced"):
        await put(world.streams, f"runs/{name}", closed=True)
    async with following(ShortResponses(world.app, clock_error_ms)) as events:
        await take(events, 12)
        await asyncio.sleep(0.1)
        await world.streams.submit(append("runs/open", b"2"))
        for name in ("deleted", "replaced"):
            await world.streams.submit(Delete(f"runs/{name}"))
        await put(world.streams, "runs/replaced", b"new", closed=True)
        assert await take(events, 6) == {
            "runs/open": [b"2"],
            "runs/deleted": ["Deleted"],
            "runs/replaced": ["Deleted", "Created", b"new", "Closed"],
        }
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(events), 5)
