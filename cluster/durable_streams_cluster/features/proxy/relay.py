"""Relaying of upstream responses to clients, without letting an upstream server act in the proxy's name."""

from contextlib import closing

from durable_streams_cluster.common.asgi import Send
from durable_streams_cluster.egress.client import UpstreamResponse
from durable_streams_cluster.egress.errors import UpstreamError
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.http_api.responses import Header
from durable_streams_proto.proxy_headers import PREFIX, is_reserved


def rename_reserved(headers: RawHeaders, *, is_passthrough: bool = False) -> list[Header]:
    """Return upstream headers under the names that the client gets."""
    return [
        (PREFIX + name if is_reserved(name, is_passthrough=is_passthrough) else name, value) for name, value in headers
    ]


def expose(headers: RawHeaders) -> list[Header]:
    """Return the headers, followed by one that lets browsers read them.

    It lists each name, because browsers ignore the wildcard in the response to a request with credentials.
    """
    names = b",".join(dict.fromkeys(name for name, _ in headers))
    return [*headers, (b"access-control-expose-headers", names)] if names else []


async def send_unrecorded(
    upstream: UpstreamResponse, status: int, headers: RawHeaders, send: Send, max_bytes: int
) -> None:
    """Send a response whose body comes directly from the upstream connection, and close ``upstream``.

    Raises:
        ResponseAborted: The upstream body is incomplete, or larger than ``max_bytes``.
    """
    with closing(upstream):
        await send({"type": "http.response.start", "status": status, "headers": headers})
        try:
            async for chunk in upstream.iter_chunks():
                max_bytes -= len(chunk)
                if max_bytes < 0:
                    raise ResponseAborted
                await send({"type": "http.response.body", "body": chunk, "more_body": True})
        except UpstreamError:
            raise ResponseAborted from None
        await send({"type": "http.response.body", "body": b""})
