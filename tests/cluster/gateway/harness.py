"""Shared helpers: a gateway in front of a node with a text stream ``s``, and direct writes to that node."""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.streams.commands import Append, Create, Delete
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.gateway.readers import LiveReader
from tests.support.virtual_time_node import settle, start_node


@asynccontextmanager
async def running_gateway(limits: Limits | None = None) -> AsyncIterator[GatewayFixture]:
    """Run a script against a gateway, then check that nothing leaked and no exception went unhandled."""
    unhandled: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    gateway = GatewayFixture(await start_node(), limits)
    await create(gateway)
    await settle()
    yield gateway
    await gateway.aclose()
    await settle()
    streams = gateway.client
    assert streams.tailers._size == sum(tailer.cache.size for tailer in streams.tailers._tailers.values())
    assert (streams.pending_writes, streams.inflight_bytes) == (0, 0)
    assert (streams._reads._inflight, len(streams._reads._next_reads), gateway.node.open_calls) == ({}, 0, [])
    gc.collect()
    assert unhandled == []


async def create(gateway: GatewayFixture, path: str = "s", ttl_s: int | None = None) -> None:
    await gateway.world.streams.submit(Create(path, "text/plain", ttl_s, None, False, b"", None))


async def append(gateway: GatewayFixture, body: bytes, path: str = "s") -> None:
    await gateway.world.streams.submit(Append(path, "text/plain", body, False, None, None))


async def close(gateway: GatewayFixture, body: bytes = b"") -> None:
    await gateway.world.streams.submit(Append("s", "text/plain" if body else None, body, True, None, None))


async def delete(gateway: GatewayFixture) -> None:
    await gateway.world.streams.submit(Delete("s"))


async def start_readers(gateway: GatewayFixture, count: int = 1, path: str = "s") -> list[LiveReader]:
    """Start ``count`` live readers and wait until they are idle at the tail."""
    readers = [LiveReader(gateway.streams, path) for _ in range(count)]
    await asyncio.gather(*(reader.opened.wait() for reader in readers))
    await settle()
    return readers


async def stop_readers(*readers: LiveReader) -> None:
    await asyncio.gather(*(reader.stop() for reader in readers))
