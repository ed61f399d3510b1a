"""A closed connection must not be retained in memory, and must end its live read."""

import asyncio
import gc

import pytest

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_server.connection import Connection
from durable_streams_cluster.server.embedded import EmbeddedNode
from tests.cluster.http_server.harness import serving, wait_until
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

PUT = b"PUT /v1/stream/s HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\ncontent-length: 0\r\n\r\n"
REQUESTS = {
    "append": b"POST /v1/stream/s HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\ncontent-length: 3\r\n\r\nabc",
    "read": b"GET /v1/stream/s HTTP/1.1\r\nhost: a\r\n\r\n",
    "live": b"GET /v1/stream/s?offset=now&live=sse HTTP/1.1\r\nhost: a\r\n\r\n",
}


@pytest.mark.parametrize("request_", REQUESTS.values(), ids=REQUESTS)
async def test_closed_connection_is_freed_without_garbage_collection(request_: bytes) -> None:
    """In a reference cycle, it would stay until the next garbage collection, which a node runs rarely."""
    async with EmbeddedNode(None) as node, serving(node.asgi, Limits()) as world:

        def is_retained() -> bool:
            # Earlier tests can retain connections of other servers, for example through a captured traceback.
            state = world.server.state
            return any(isinstance(obj, Connection) and obj.server_state is state for obj in gc.get_objects())

        client = await world.connect()
        client.send(PUT)
        assert await client.status() == 201
        client.send(request_)
        assert (await client.reader.readline()).startswith(b"HTTP/1.1 20")
        gc.collect()
        gc.disable()
        try:
            assert is_retained()
            client.writer.close()
            await wait_until(lambda: not is_retained())
        finally:
            gc.enable()


@pytest.mark.parametrize(("body", "task_count"), [(b"", 1), (b"x", 2)])
async def test_disconnect_ends_long_poll(body: bytes, task_count: int) -> None:
    """Only a request with a body needs a second task to detect the disconnect."""
    world = await start_node()
    async with serving(world.app, Limits()) as http:
        client = await http.connect()
        client.send(PUT)
        assert await client.status() == 201
        await wait_until(lambda: not http.server.state.tasks)
        other_tasks = asyncio.all_tasks()
        head = b"GET /v1/stream/s?offset=now&live=long-poll HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n"
        client.send(head % len(body) + body)
        await wait_until(lambda: world.metrics.live_readers["long-poll"] == 1)
        assert len(asyncio.all_tasks() - other_tasks) == task_count
        client.writer.close()
        await wait_until(lambda: world.metrics.live_readers["long-poll"] == 0)
