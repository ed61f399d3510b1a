"""A scripted in-memory transport."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import httpx

from durable_streams_client import Client
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.transport.session import Session
from durable_streams_client.types import AppendRequest, AppendResult, HeadResult, Page, ReadBounds
from tests.support.httpx_bridge import HttpxClient, create_asgi_client


class FakeTransport:
    """A transport that records requests and lets the test supply the responses."""

    def __init__(self) -> None:
        self.appends: list[tuple[AppendRequest, asyncio.Future[AppendResult]]] = []
        self.timeouts: list[float] = []
        self.follow_offsets: list[str] = []
        self.pages: list[list[Page | DurableStreamError | float]] = []
        """One script per ``follow`` call. After the last script, the call blocks forever.

        A float in a script is a pause in seconds.
        """
        self.content_type = "text/plain"
        self.closed = False

    def prepare(self) -> None:
        pass

    def expect_own_server(self) -> None:
        pass

    def shard_of(self, path: str) -> int:
        return 0

    def begin_append(self, request: AppendRequest, timeout_s: float) -> asyncio.Future[AppendResult]:
        future: asyncio.Future[AppendResult] = asyncio.get_running_loop().create_future()
        self.appends.append((request, future))
        self.timeouts.append(timeout_s)
        return future

    async def head(self, path: str, timeout_s: float) -> HeadResult:
        return HeadResult(self.content_type, "o", "o", False, None, None)

    async def follow(self, path: str, offset: str, max_bytes: int, bounds: ReadBounds) -> AsyncGenerator[Page]:
        self.follow_offsets.append(offset)
        script = self.pages.pop(0)
        for step in script:
            if isinstance(step, DurableStreamError):
                raise step
            if isinstance(step, float):
                await asyncio.sleep(step)
            else:
                yield step
        if not self.pages:
            await asyncio.get_running_loop().create_future()

    async def aclose(self) -> None:
        self.closed = True

    # ------------------------------------------------------------------------------------------------ producer helpers

    def seqs(self) -> list[int]:
        return [request.producer.seq for request, _ in self.appends if request.producer is not None]

    def respond(self, index: int, outcome: AppendResult | Exception | str) -> None:
        """Complete the append at ``index``. A string stands for a success with that next offset."""
        future = self.appends[index][1]
        if isinstance(outcome, Exception):
            future.set_exception(outcome)
        else:
            future.set_result(AppendResult(outcome) if isinstance(outcome, str) else outcome)


class MisroutingProxy(httpx.AsyncBaseTransport):
    """A reverse proxy that answers some requests with its own 404, as one does while it has no route."""

    def __init__(self, app: Any) -> None:
        self._upstream = create_asgi_client(app)._transport
        self.has_misrouted = False
        self._forwards_left = 0
        self._faults_left = 0.0
        self._is_forwarded = False

    def misroute(self, count: float, *, after: int = 0, is_forwarded: bool = False) -> None:
        """Forward ``after`` requests, and then answer ``count`` requests with 404.

        With ``is_forwarded``, these requests still take effect. nginx behaves this way if it loses the server's
        response and cannot find its error page.
        """
        self._is_forwarded = is_forwarded
        self._forwards_left = after
        self._faults_left = count

    def create_transport(self) -> HttpTransport:
        return HttpTransport("http://node", client=HttpxClient(httpx.AsyncClient(transport=self)))

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if self._forwards_left > 0:
            self._forwards_left -= 1
        elif self._faults_left > 0:
            self._faults_left -= 1
            self.has_misrouted = True
            if self._is_forwarded:
                await (await self._upstream.handle_async_request(request)).aclose()
            body = httpx.ByteStream(b"" if request.method == "HEAD" else b"404 page not found")
            return httpx.Response(404, headers={"content-type": "text/plain"}, stream=body)
        return await self._upstream.handle_async_request(request)


def make_client(fake: Any) -> Client:
    client = Client("nowhere:1")
    client._session = Session(lambda: fake, client.session.timeout())
    return client


async def settle() -> None:
    """Run all callbacks that are ready, without advancing time."""
    for _ in range(20):
        await asyncio.sleep(0)


async def hide_stream_id(response: httpx.Response) -> None:
    """Remove ``Stream-Id`` from a response, as a misconfigured proxy would. Use this as a response hook."""
    response.headers.pop("stream-id", None)
