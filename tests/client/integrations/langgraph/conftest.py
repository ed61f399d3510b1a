"""An embedded node whose responses a test can count and drop."""

from collections.abc import Iterator
from typing import Any

import pytest

from durable_streams_client import sync
from durable_streams_client.transport.http.exchange import ExchangeError
from durable_streams_cluster import EmbeddedNode


class Network:
    """An ASGI application between the client and the node.

    Attributes:
        reads: The number of ``GET`` requests.
        writes: The number of ``POST`` and ``PUT`` requests.
        lose: ``"request"`` or ``"response"`` loses that part of every other write.
    """

    def __init__(self, node: EmbeddedNode) -> None:
        self._node = node
        self.writes = 0
        self.reads = 0
        self.lose = ""

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        is_write = scope["method"] in ("POST", "PUT")
        self.reads += scope["method"] == "GET"
        self.writes += is_write
        is_lost = self.lose and is_write and self.writes % 2
        if not (is_lost and self.lose == "request"):
            await self._node.asgi(scope, receive, send)
        if is_lost:
            raise ExchangeError("connection reset")


@pytest.fixture
def node() -> EmbeddedNode:
    return EmbeddedNode(None, max_append_bytes="1MiB")


@pytest.fixture
def network(node: EmbeddedNode) -> Network:
    return Network(node)


@pytest.fixture
def client(node: EmbeddedNode, network: Network) -> Iterator[sync.Client]:
    """Yield a blocking client, and run the node on its event loop."""
    with sync.Client(network) as client:
        client.loop.run(node.__aenter__())
        yield client
        client.loop.run(node.__aexit__(None, None, None))
