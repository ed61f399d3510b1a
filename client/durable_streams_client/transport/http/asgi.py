"""An httpx client that calls an ASGI application in this process, without a socket."""

import asyncio

import httpx

from durable_streams_client.types import AsgiApp

ASGI_URL = "http://localhost"
"""The origin that the application sees in each request."""


def create_asgi_client(app: AsgiApp) -> httpx.AsyncClient:
    """Return a client that sends every request to ``app``."""
    # Compressing a response that never leaves the process would only cost CPU time.
    return httpx.AsyncClient(transport=_AsgiTransport(app), headers={"accept-encoding": "identity"}, trust_env=False)


class _AsgiTransport(httpx.ASGITransport):
    """An ``httpx.ASGITransport`` that enforces the request's timeout, which the base class ignores."""

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        try:
            async with asyncio.timeout(request.extensions["timeout"]["read"]):
                return await super().handle_async_request(request)
        except TimeoutError:
            raise httpx.ReadTimeout("timed out", request=request) from None
