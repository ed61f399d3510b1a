"""Pins the uvicorn internals that ``http_server.connection`` and ``http_server.cycle`` depend on.

A failure means that a uvicorn upgrade changed a method that we override or rely on. Review the diff of that method,
port what matters (a fix, a new attribute), and then update its digest in the table.
"""

import ast
import asyncio
import gc
import hashlib
import inspect
import textwrap
import weakref
from collections.abc import Callable, Iterable
from typing import Any, cast

import pytest
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState

from durable_streams_cluster.http_server.connection import Connection
from durable_streams_cluster.http_server.cycle import MAX_JOIN_BYTES, Exchange, ResponseState

# The uvicorn methods that we replace, extend or rely on, with a digest of their source text.
UPSTREAM: dict[type, dict[str, str]] = {
    HttpToolsProtocol: {
        "__init__": "4f0899941034",
        "connection_made": "6efb565ff3d3",
        "connection_lost": "c91a4c9bf2e2",
        "eof_received": "5652627579a0",
        "data_received": "010a7ae59a5d",
        "on_message_begin": "96d377fdc7c2",
        "on_url": "37be44e962b0",
        "on_header": "65d62c044f61",
        "on_headers_complete": "1ea8589acfad",
        "_start_asgi_task": "9c08c2571ae9",
        "on_body": "dba9c32aeba3",
        "on_message_complete": "1fbad42dc31f",
        "on_response_complete": "64e254f28e38",
        "shutdown": "d7351fa33f00",
        "pause_writing": "17a8fd215d96",
        "resume_writing": "7844bbaa8cce",
    },
    RequestResponseCycle: {
        "__init__": "4d2f220910c3",
        "run_asgi": "0f33f2449a44",
        "send_500_response": "37c64da40eed",
        "send": "abdd8601b326",
        "receive": "8124ae006be7",
    },
    FlowControl: {
        "__init__": "0152d94a0407",
        "drain": "4bda6b61c277",
        "pause_reading": "7c27388bb984",
        "resume_reading": "a0429d30857e",
        "pause_writing": "93d4a08a9f2d",
        "resume_writing": "a343e8b0baf0",
    },
    ServerState: {
        "__init__": "8daf3a9b4e4e",
    },
}
# uvicorn methods that our code never reaches: WebSockets and the per-connection keep-alive timer.
UNUSED = {
    "_get_upgrade",
    "_should_upgrade",
    "_should_upgrade_to_ws",
    "_unset_keepalive_if_required",
    "_unsupported_upgrade_warning",
    "handle_websocket_upgrade",
    "send_400_response",
    "timeout_keep_alive_handler",
}


def methods(owner: type) -> dict[str, Any]:
    return {name: member for name, member in vars(owner).items() if inspect.isfunction(member)}


def digest(member: Any) -> str:
    return hashlib.sha256(inspect.getsource(member).encode()).hexdigest()[:12]


@pytest.mark.parametrize("owner", UPSTREAM, ids=lambda owner: owner.__name__)
def test_upstream_source_matches_reviewed_digests(owner: type) -> None:
    digests = {name: digest(member) for name, member in methods(owner).items() if name not in UNUSED}
    assert digests == UPSTREAM[owner]


@pytest.mark.parametrize(("ours", "theirs"), [(Connection, HttpToolsProtocol), (Exchange, RequestResponseCycle)])
def test_overrides_keep_the_signature(ours: type, theirs: type) -> None:
    overridden = (set(methods(ours)) & set(methods(theirs))) - {"__init__"}
    assert overridden
    for name in overridden:
        our_parameters, their_parameters = (
            list(inspect.signature(vars(owner)[name]).parameters) for owner in (ours, theirs)
        )
        assert our_parameters == their_parameters, name
    for name in set(methods(ours)) - overridden:
        assert not name.startswith("on_"), f"{name} looks like a parser callback but overrides none"


def test_exchange_has_every_attribute_that_inherited_methods_read() -> None:
    inherited = set(methods(RequestResponseCycle)) - set(methods(Exchange))
    assert inherited == {"receive", "send_500_response"}
    read: set[str] = set()
    for name in inherited:
        tree = ast.parse(textwrap.dedent(inspect.getsource(getattr(RequestResponseCycle, name))))
        read |= {
            node.attr
            for node in ast.walk(tree)
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "self"
        }
    assert read <= {*vars(make_exchange(RecordingTransport())), *dir(Exchange)}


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
    scope = cast("Any", {"method": method, "http_version": "1.1", "path": "/"})
    return Exchange(
        scope,
        transport,
        FlowControl(transport),
        lambda: None,
        ResponseState(None),
        keep_alive=True,
        expect_100_continue=False,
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
def test_transport_writes(method: str, messages: list[Any], writes: list[bytes]) -> None:
    async def main() -> list[bytes]:
        transport = RecordingTransport()
        exchange = make_exchange(transport, method)
        exchange.more_body = False
        for message in messages:
            await exchange.send(message)
        assert exchange.response_complete
        return transport.writes

    assert asyncio.run(main()) == writes


def test_blocked_send_does_not_retain_message() -> None:
    class WeakrefableMessage(dict[str, Any]):
        """A message that supports weak references."""

    async def main() -> None:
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

    asyncio.run(main())
