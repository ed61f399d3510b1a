"""An embedded node, and a client whose requests a test can observe and disturb."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from durable_streams_client import Client, OutcomeUnknownError
from durable_streams_cluster import EmbeddedNode
from tests.support.virtual_time_node import start_node


@asynccontextmanager
async def embedded_client(**settings: Any) -> AsyncIterator[Client]:
    async with EmbeddedNode(None, **settings) as node, node.client() as client:
        yield client


@asynccontextmanager
async def virtual_time_client() -> AsyncIterator[Client]:
    """Yield a client of a node whose TTLs follow the clock of the event loop."""
    async with Client((await start_node()).app) as client:
        yield client


async def list_paths(client: Client) -> list[str]:
    """Return the paths of all streams, without renewing their TTLs."""
    return [stream.path async for stream in client.list()]


def intercept_next(client: Client, method: str, interceptor: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
    """Replace the next call of a transport method. ``interceptor`` gets a function that sends the request."""
    transport = client.session.transport
    original = getattr(transport, method)

    def intercept(*args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        setattr(transport, method, original)
        return asyncio.ensure_future(interceptor(lambda: original(*args, **kwargs)))

    setattr(transport, method, intercept)


async def lose_request(_send: Callable[[], Any]) -> None:
    raise OutcomeUnknownError("the leader failed")


async def lose_response(send: Callable[[], Any]) -> None:
    await send()
    raise OutcomeUnknownError("the leader failed")


def count_read_bytes(client: Client) -> list[int]:
    """Return a list to which the size of every page that the client reads is added."""
    transport = client.session.transport
    sizes = []
    read = transport.read

    async def counting_read(*args: Any) -> Any:
        page = await read(*args)
        sizes.append(len(page.data))
        return page

    transport.read = counting_read
    return sizes
