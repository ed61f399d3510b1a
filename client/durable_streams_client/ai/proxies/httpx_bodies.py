"""Detection of truncated pages in responses of httpx and httpx2."""

import contextlib
from typing import Any

from durable_streams_client.transport.http import bodies
from durable_streams_client.transport.http.exchange import StreamedResponse, has_framing


def restrict_codings(client: Any) -> None:
    """Make a client accept only the content codings that ``fetch`` can verify."""
    offered = client.headers["accept-encoding"]
    codings = [coding for coding in (*bodies.CODINGS, "identity") if coding in offered]
    client.headers["accept-encoding"] = ", ".join(codings)


async def fetch(client: Any, request: Any) -> tuple[Any, bytes]:
    """Send a request, and return the response and its decoded body. Raise the errors of ``bodies.read_page``."""
    async with contextlib.aclosing(await client.send(request, stream=True)) as response:
        if not bodies.is_page(request.method, response.status_code, response.headers):
            return response, await response.aread()
        page = StreamedResponse(
            response.status_code,
            response.headers,
            aiter(response.stream),
            response.aclose,
            is_close_delimited(response),
        )
        return response, await bodies.read_page(page, request.url.host)


def is_close_delimited(response: Any) -> bool:
    """Return whether only the end of the connection marks the end of the body."""
    is_http1 = response.extensions.get("http_version") in (b"HTTP/1.0", b"HTTP/1.1")  # An ASGI call has no version.
    return is_http1 and not has_framing(response.headers)
