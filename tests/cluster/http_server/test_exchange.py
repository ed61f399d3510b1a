"""The socket writes of an ``Exchange``."""

import asyncio
import gc
import weakref
from collections.abc import Callable, Iterable
from typing import Any, cast

import pytest
from uvicorn.protocols.http.flow_control import FlowControl

from durable_streams_cluster.http_server.exchange import MAX_JOIN_BYTES, Exchange, ResponseState


class RecordingTransport(asyncio.Transport):
    """A transport that records each write."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.on_write: Callable[[], None] = lambda: None
        """Called after each write, so that a test can simulate a full buffer."""

    def write(self, data: Any) -> None:
        self.writes.append(bytes(data))
        self.on_write()

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Record the buffers separately. asyncio would join them, but uvloop does not."""
        self.writes += map(bytes, list_of_data)

    def close(self) -> None:
        self.writes.append(b"<close>")


def make_exchange(transport: RecordingTransport, method: str = "GET") -> Exchange:
    return Exchange(
        transport,
        FlowControl(transport),
        ResponseState(None),
        on_response=lambda: None,
        connection_scope={},
        method=method,
        raw_path=b"/",
        query=b"",
        http_version="1.1",
        headers={},
        repeated_headers=(),
        keep_alive=True,
        waiting_for_100_continue=False,
    )


START = {"type": "http.response.start", "status": 200}
BODY = {"type": "http.response.body"}


@pytest.mark.parametrize(
    ("method", "messages", "writes"),
    [
        pytest.param(
            "GET",
            [START | {"headers": [(b"content-length", b"2")]}, BODY | {"body": b"hi"}],
            [b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi"],
            id="head and body in one write",
        ),
        pytest.param("GET", [START | {"status": 204}, BODY], [b"HTTP/1.1 204 No Content\r\n\r\n"], id="no body"),
        pytest.param(
            "HEAD",
            [START | {"headers": [(b"content-length", b"2")]}, BODY | {"body": b"hi"}],
            [b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n"],
            id="HEAD has no body",
        ),
        pytest.param(
            "HEAD",
            [START, BODY],
            [b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"],
            id="HEAD of unknown length has the framing of a GET",
        ),
        pytest.param(
            "GET",
            [START | {"status": 304, "headers": [(b"content-length", b"2")]}, BODY],
            [b"HTTP/1.1 304 Not Modified\r\ncontent-length: 2\r\n\r\n"],
            id="304 may have a content-length but no body",
        ),
        pytest.param(
            "GET",
            [
                START,
                BODY | {"body": b"", "more_body": True},
                BODY | {"body": b"event", "more_body": True},
                BODY | {"body": b"", "more_body": True},
                BODY | {"body": b"last"},
            ],
            [
                b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
                b"5\r\nevent\r\n",
                b"4\r\nlast\r\n0\r\n\r\n",
            ],
            id="one write per chunk; an empty chunk flushes the head",
        ),
        pytest.param(
            "GET",
            [START, BODY | {"body": b"x" * (MAX_JOIN_BYTES + 1)}],
            [
                b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n%x\r\n" % (MAX_JOIN_BYTES + 1),
                b"x" * (MAX_JOIN_BYTES + 1),
                b"\r\n0\r\n\r\n",
            ],
            id="large chunk is not copied",
        ),
        pytest.param(
            "GET",
            [START | {"headers": [(b"connection", b"close"), (b"content-length", b"0")]}, BODY],
            [b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n", b"<close>"],
            id="application closes the connection",
        ),
    ],
)
async def test_transport_writes(method: str, messages: list[Any], writes: list[bytes]) -> None:
    transport = RecordingTransport()
    exchange = make_exchange(transport, method)
    exchange.more_body = False
    for message in messages:
        await exchange.send(message)
    assert exchange.response_complete
    assert transport.writes == writes


async def test_head_response_to_http_1_0_is_not_chunked():
    transport = RecordingTransport()
    exchange = make_exchange(transport, "HEAD")
    exchange.http_version = "1.0"
    exchange.more_body = False
    await exchange.send(START)
    await exchange.send(BODY)
    assert transport.writes == [b"HTTP/1.1 200 OK\r\n\r\n"]


async def test_blocked_send_does_not_retain_message() -> None:
    class WeakrefableMessage(dict[str, Any]):
        """A message that supports weak references."""

    transport = RecordingTransport()
    exchange = make_exchange(transport)
    await exchange.send(cast("Any", START))
    message = WeakrefableMessage(BODY, body=b"event", more_body=True)
    message_ref = weakref.ref(message)
    transport.on_write = exchange.flow.pause_writing
    messages = [message]
    del message
    sending = asyncio.ensure_future(exchange.send(cast("Any", messages.pop())))
    await asyncio.sleep(0)
    assert transport.writes[-1].endswith(b"5\r\nevent\r\n")
    assert not sending.done()
    gc.collect()
    assert message_ref() is None
    exchange.flow.resume_writing()
    await sending
