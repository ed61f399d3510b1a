"""Fake upstream servers, and proxy processes that share one in-memory cluster."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from random import Random
from typing import Any

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.config.proxy import ProxyConfig
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import UpstreamResponse
from durable_streams_cluster.egress.errors import UpstreamError
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.features.proxy import signed_urls
from durable_streams_cluster.features.proxy.service import build_proxy
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.feature_context import node_context
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, settle

SECRET = "test-secret-key-for-development"
CONFIG = ProxyConfig((SECRET, "the-secret-before-that"), ("http://model/**",), (("model", "http://model/api"),))
CREATE_REQUEST = f"POST /v1/proxy?secret={SECRET}\nUpstream-URL: http://model/chat\nUpstream-Method: POST"


class FakeResponse:
    """An upstream response whose chunks the test supplies."""

    def __init__(self, status: int = 200, headers: Mapping[str, str] | None = None) -> None:
        self.status = status
        effective_headers = {"content-type": "text/event-stream"} if headers is None else headers
        self.headers: RawHeaders = [(name.encode(), value.encode()) for name, value in effective_headers.items()]
        self.closed = False
        self.chunks_read = 0
        """The number of chunks that have been read."""
        self._chunks: asyncio.Queue[bytes | UpstreamError | None] = asyncio.Queue()

    def emit(self, *chunks: bytes) -> FakeResponse:
        for chunk in chunks:
            self._chunks.put_nowait(chunk)
        return self

    def end(self) -> FakeResponse:
        self._chunks.put_nowait(None)
        return self

    def fail(self, error: UpstreamError) -> None:
        self._chunks.put_nowait(error)

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        while (chunk := await self._chunks.get()) is not None:
            if isinstance(chunk, UpstreamError):
                raise chunk
            self.chunks_read += 1
            yield chunk

    def close(self) -> None:
        self.closed = True


class FakeUpstreamClient:
    """An upstream client that returns prepared responses in order and records the requests."""

    def __init__(self, *responses: FakeResponse | UpstreamError) -> None:
        self.responses = list(responses)
        self.requests: list[tuple[str, str, dict[bytes, bytes], bytes]] = []
        self.delay_s = 0.0
        """The time until the headers of a response arrive."""
        self.waiting_count = 0

    async def request(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> UpstreamResponse:
        self.requests.append((method, target.url, dict(headers), body))
        response = self.responses.pop(0)
        self.waiting_count += 1
        try:
            await asyncio.sleep(self.delay_s)
        finally:
            self.waiting_count -= 1
        if isinstance(response, UpstreamError):
            raise response
        return response

    async def aclose(self) -> None:
        pass


class ProxyProcess:
    """One server process: the HTTP application with the proxy enabled."""

    def __init__(
        self,
        world: World,
        *responses: FakeResponse | UpstreamError,
        seed: int = 1,
        authenticator: Authenticator | None = None,
        **config: Any,
    ) -> None:
        self.upstream = FakeUpstreamClient(*responses)
        self.metrics = Metrics(world.clock)
        context = node_context(world, seed)
        settings = replace(context.config, proxy=replace(CONFIG, **config))
        context = replace(context, config=settings, supervisor=Supervisor(Metrics()), metrics=self.metrics)
        proxy = build_proxy(context, self.upstream)
        [self.finish] = proxy.on_drain
        self.app = http_app(
            world.streams,
            world.limits,
            world.clock,
            self.metrics,
            rng=Random(seed),
            authenticator=authenticator,
            extensions=proxy.http,
        )

    async def request(self, request: str) -> Exchange:
        """Send a request and wait for the complete response."""
        exchange = asgi.parse(request if "\n\n" in request else f"{request}\n\n")
        exchange.start(self.app)
        await exchange.finish()
        return exchange

    async def start_request(self, request: str) -> Exchange:
        """Send a request and run the event loop until it is idle, without advancing time."""
        exchange = asgi.parse(request if "\n\n" in request else f"{request}\n\n")
        exchange.start(self.app)
        await settle()
        return exchange

    async def create_response(self) -> str:
        """Start a proxied request, and return the signed URL of its response without the origin."""
        exchange = await self.request(CREATE_REQUEST)
        assert exchange.status == 201, asgi.format_response(exchange)
        return location_of(exchange)

    async def kill(self) -> None:
        """Cancel all proxy tasks, to simulate SIGKILL."""
        tasks = [task for task in asyncio.all_tasks() if task.get_name().startswith("proxy")]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def location_of(exchange: Exchange) -> str:
    """Return the path and query of a response's ``Location`` header."""
    location = exchange.header(b"location")
    assert location is not None
    return location.decode().removeprefix("http://h")


def signed_url(response_id: str, expires_s: int, secret: str = SECRET) -> str:
    return (
        f"/v1/proxy/{response_id}?expires={expires_s}&signature={signed_urls.sign(secret, response_id, str(expires_s))}"
    )
