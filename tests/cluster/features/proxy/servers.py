"""Fake upstream servers, and proxy processes that share one in-memory cluster."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from random import Random
from typing import Any

from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import Reply, UpstreamError
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.features.proxy import signed_urls
from durable_streams_cluster.features.proxy.service import ProxyService
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, settle

SECRET = "test-secret-key-for-development"
CONFIG = ProxyConfig((SECRET, "the-secret-before-that"), ("http://model/**",), (("model", "http://model/api"),))
ASK = f"POST /v1/proxy?secret={SECRET}\nUpstream-URL: http://model/chat\nUpstream-Method: POST"


class Said:
    """An upstream response whose chunks the test supplies."""

    def __init__(self, status: int = 200, headers: Mapping[str, str] | None = None) -> None:
        self.status = status
        given = {"content-type": "text/event-stream"} if headers is None else headers
        self.headers: RawHeaders = [(name.encode(), value.encode()) for name, value in given.items()]
        self.closed = False
        self.taken = 0
        """The number of chunks that have been read."""
        self._pieces: asyncio.Queue[bytes | UpstreamError | None] = asyncio.Queue()

    def say(self, *pieces: bytes) -> "Said":
        for each in pieces:
            self._pieces.put_nowait(each)
        return self

    def end(self) -> "Said":
        self._pieces.put_nowait(None)
        return self

    def fail(self, error: UpstreamError) -> None:
        self._pieces.put_nowait(error)

    async def pieces(self) -> AsyncIterator[bytes]:
        while (piece := await self._pieces.get()) is not None:
            if isinstance(piece, UpstreamError):
                raise piece
            self.taken += 1
            yield piece

    def close(self) -> None:
        self.closed = True


class Servers:
    """An upstream client that returns prepared responses in order and records the requests."""

    def __init__(self, *answers: Said | UpstreamError) -> None:
        self.answers = list(answers)
        self.asked: list[tuple[str, str, dict[bytes, bytes], bytes]] = []

    async def ask(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> Reply:
        self.asked.append((method, target.url, dict(headers), body))
        answer = self.answers.pop(0)
        if isinstance(answer, UpstreamError):
            raise answer
        return answer

    async def aclose(self) -> None:
        pass


class Process:
    """One server process: the HTTP application with the proxy enabled."""

    def __init__(
        self, world: World, *answers: Said | UpstreamError, seed: int = 1, guard: Guard | None = None, **config: Any
    ) -> None:
        self.servers = Servers(*answers)
        self.proxy = ProxyService(
            replace(CONFIG, **config),
            streams=world.streams,
            upstreams=self.servers,
            limits=world.limits,
            clock=world.clock,
            rng=Random(seed),
        )
        self.app = http_app(
            world.streams,
            world.limits,
            world.clock,
            Metrics(),
            rng=Random(seed),
            authenticator=guard,
            extensions=[self.proxy.http_routes],
        )

    async def ask(self, request: str) -> Exchange:
        """Send a request and wait for the complete response."""
        exchange = asgi.parse(request if "\n\n" in request else f"{request}\n\n")
        exchange.begin(self.app)
        await exchange.finish()
        return exchange

    async def begin(self, request: str) -> Exchange:
        """Send a request and run the event loop until it is idle, without advancing time."""
        exchange = asgi.parse(request if "\n\n" in request else f"{request}\n\n")
        exchange.begin(self.app)
        await settle()
        return exchange

    async def url(self) -> str:
        """Start a proxied request, and return the signed URL of its response without the origin."""
        made = await self.ask(ASK)
        assert made.status == 201, asgi.shown(made)
        return where(made)

    async def die(self) -> None:
        """Cancel all proxy tasks, to simulate SIGKILL."""
        tasks = [task for task in asyncio.all_tasks() if task.get_name().startswith("proxy")]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def where(made: Exchange) -> str:
    """Return the path and query of a response's ``Location`` header."""
    location = made.header(b"location")
    assert location is not None
    return location.decode().removeprefix("http://h")


def signed(response: str, expires_s: int, secret: str = SECRET) -> str:
    return f"/v1/proxy/{response}?expires={expires_s}&signature={signed_urls.sign(secret, response, str(expires_s))}"
