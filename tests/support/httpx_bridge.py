"""Adapters between httpx and the SDK's ``HttpClient``, so that tests can use httpx's mocks and hooks."""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

import httpx

from durable_streams_client.transport.http.asgi import AsgiClient
from durable_streams_client.transport.http.exchange import ExchangeError, Request, StreamedResponse
from durable_streams_client.types import AsgiApp


class HttpxClient:
    """An ``HttpClient`` that sends its requests through an httpx client."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self._client = client

    async def send(self, request: Request) -> StreamedResponse:
        built = self._client.build_request(
            request.method, request.url, headers=request.headers, content=request.body, timeout=request.timeout_s
        )
        with _converting_errors():
            response = await self._client.send(built, stream=True)
        return StreamedResponse(response.status_code, response.headers, _iter_chunks(response), response.aclose)

    async def aclose(self) -> None:
        await self._client.aclose()


async def _iter_chunks(response: httpx.Response) -> AsyncIterator[bytes]:
    assert isinstance(response.stream, httpx.AsyncByteStream)
    with _converting_errors():
        async for chunk in response.stream:
            yield chunk


@contextmanager
def _converting_errors() -> Iterator[None]:
    try:
        yield
    except httpx.RequestError as error:
        was_sent = not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
        is_timeout = isinstance(error, httpx.TimeoutException)
        raise ExchangeError(str(error), was_sent=was_sent, is_timeout=is_timeout) from None


def create_asgi_client(app: AsgiApp) -> httpx.AsyncClient:
    """Return an httpx client that calls ``app``. Unlike ``httpx.ASGITransport``, it streams server-sent events."""
    return httpx.AsyncClient(transport=_AsgiTransport(app), headers={"accept-encoding": "identity"}, trust_env=False)


class _AsgiTransport(httpx.AsyncBaseTransport):
    def __init__(self, app: AsgiApp) -> None:
        self._client = AsgiClient(app)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        headers = [(name.lower(), value) for name, value in request.headers.raw]
        timeout_s = request.extensions["timeout"]["read"]
        try:
            response = await self._client.send(
                Request(request.method, str(request.url), headers, await request.aread(), timeout_s)
            )
        except ExchangeError as error:
            raise httpx.ReadTimeout(str(error), request=request) from None
        encoded = [(name.encode(), value.encode()) for name, value in response.headers.items()]
        return httpx.Response(response.status, headers=encoded, stream=_Body(response))


class _Body(httpx.AsyncByteStream):
    def __init__(self, response: StreamedResponse) -> None:
        self._response = response

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._response.chunks

    async def aclose(self) -> None:
        await self._response.aclose()
