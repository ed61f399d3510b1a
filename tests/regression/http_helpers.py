"""Helpers that send HTTP requests to an in-process node and inspect the responses."""

import json
import re
from typing import Any

from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, settle

EVENT = re.compile(rb"event: (data|control)\n((?:data:.*\n)+)id:.*\n\n")
TEXT = "content-type: text/plain"


def stream_url(path: str) -> str:
    return f"/v1/stream/{path}"


async def start_request(world: World, request: str) -> Exchange:
    """Start a request, and run all tasks until they block without advancing virtual time."""
    exchange = asgi.parse(request)
    exchange.start(world.app)
    await settle()
    return exchange


async def send_request(world: World, request: str) -> Exchange:
    """Send a request and wait for the complete response."""
    exchange = asgi.parse(request)
    exchange.start(world.app)
    await exchange.finish()
    return exchange


async def put(world: World, path: str, body: str = "", *headers: str) -> Exchange:
    """Create a text stream. Each header is a ``name: value`` line."""
    return await send_request(world, "\n".join([f"PUT {stream_url(path)}", TEXT, *headers, "", body]))


async def post(world: World, path: str, body: str, *headers: str) -> Exchange:
    """Append to a text stream."""
    return await send_request(world, "\n".join([f"POST {stream_url(path)}", TEXT, *headers, "", body]))


async def close(world: World, path: str, *headers: str) -> Exchange:
    return await send_request(world, "\n".join([f"POST {stream_url(path)}", "stream-closed: true", *headers, "", ""]))


async def delete(world: World, path: str) -> Exchange:
    return await send_request(world, f"DELETE {stream_url(path)}")


async def get(world: World, path: str, query: str = "offset=-1", *headers: str) -> Exchange:
    return await send_request(world, "\n".join([f"GET {stream_url(path)}?{query}", *headers, "", ""]))


async def head(world: World, path: str) -> Exchange:
    return await send_request(world, f"HEAD {stream_url(path)}")


async def long_poll(world: World, path: str, offset: str = "now") -> Exchange:
    """Start a long-poll and assert that it is waiting."""
    exchange = await start_request(world, f"GET {stream_url(path)}?offset={offset}&live=long-poll")
    assert not exchange.done, "the long-poll returned immediately"
    return exchange


async def sse(world: World, path: str, offset: str = "-1") -> Exchange:
    """Start an SSE read and assert that it stays open."""
    exchange = await start_request(world, f"GET {stream_url(path)}?offset={offset}&live=sse")
    assert (exchange.status, exchange.done) == (200, False)
    return exchange


def response_offset(exchange: Exchange) -> str:
    """Return the response's ``Stream-Next-Offset``."""
    value = exchange.header(b"stream-next-offset")
    assert value is not None
    return value.decode()


def summarize(exchange: Exchange) -> tuple[int | None, bytes, bool]:
    """Return the status, the body, and whether the response reports the stream as closed."""
    return exchange.status, exchange.body, exchange.header(b"stream-closed") == b"true"


def sse_events(exchange: Exchange) -> list[tuple[str, Any]]:
    """Parse an SSE response into ``("data", text)`` and ``("control", fields)`` events."""
    body = exchange.body.replace(b": keep-alive\n\n", b"")
    assert EVENT.sub(b"", body) == b"", "the body contains a malformed or incomplete event"
    parsed: list[tuple[str, Any]] = []
    for kind, lines in EVENT.findall(body):
        text = "\n".join(re.sub("^ ", "", line[5:]) for line in lines.decode().splitlines())
        parsed.append((kind.decode(), text if kind == b"data" else json.loads(text)))
    return parsed


def sse_data(exchange: Exchange) -> str:
    """Return the concatenated data of an SSE response, and assert that a control event follows each data event."""
    parsed = sse_events(exchange)
    for index, (kind, _) in enumerate(parsed):
        following = parsed[index + 1][0] if index + 1 < len(parsed) else None
        assert kind == "control" or following == "control", "a data event has no control event after it"
    return "".join(text for kind, text in parsed if kind == "data")


def last_control_event(exchange: Exchange) -> dict[str, Any]:
    """Return the last control event of an SSE response."""
    fields: dict[str, Any] = [fields for kind, fields in sse_events(exchange) if kind == "control"][-1]
    return fields
