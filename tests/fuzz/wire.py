"""Fuzz targets for raw socket input, which run the HTTP server, the application and a node in virtual time.

An input consists of one byte of ``Behavior`` flags, one byte that seeds how the rest is split into reads, and the bytes
that the client sends. The client then waits. For any input, the server must respond or reject the request, close the
connection in bounded time, and leak nothing.
"""

import asyncio
import json
from enum import IntFlag
from random import Random
from typing import Any

import h11

from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.http_server.connection import (
    LINGER_BYTES,
    MAX_PIPELINED,
    REJECTIONS,
    Connection,
    SharedState,
)
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.health import HealthApp
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.fuzz import responses
from tests.fuzz.harness import LIMITS, FakeTransport, RequestRecorder, clone_store, get_harness, settle
from tests.fuzz.responses import Response
from tests.support.virtual_time_node import World, start_node

SWEEP_INTERVAL_S = 2.0
"""The virtual time between two timeout sweeps."""
MAX_SWEEPS = 120
"""The number of sweeps within which the connection must close. It allows for 32 consecutive live reads."""
PLACEHOLDER_CONNECTIONS: frozenset[Any] = frozenset(range(LIMITS.max_connections))
"""Placeholders that fill all of the server's connection slots."""
MAX_BUFFERED_BYTES = LIMITS.max_header_bytes + 64 * 1024


class Behavior(IntFlag):
    """The behaviour of the client and the node."""

    STALLS = 1
    """The client does not read."""
    DRAINS = 2
    """The server starts draining halfway through the input."""
    DISCONNECTS = 4
    """The client disconnects after the last byte."""
    RESETS = 8
    """The disconnect is a connection reset."""
    READS_LATE = 16
    """A stalled client reads the buffered data every two seconds."""
    AT_CONNECTION_LIMIT = 32
    """The server is at its connection limit."""
    STORE_BUSY = 64
    """The store rejects the first three writes."""
    ASGI_ONLY = 128
    """The application has no fast path."""


class Session:
    """The execution of one input, from opening the connection to closing it."""

    def __init__(self, data: bytes, app: Any, clock: Any) -> None:
        flags, seed = [*data[:2], 0, 0][:2]
        self.behavior = Behavior(flags)
        self.rng = Random(seed)
        self.chunks = list(self.split(data[2:])) if seed else [data[2:]]
        has_fast_path = isinstance(app, HttpApp) and Behavior.ASGI_ONLY not in self.behavior
        self.recorder = RequestRecorder(app, has_fast_path=has_fast_path)
        self.state = SharedState(
            LIMITS,
            clock,
            budget=ResponseBudget(LIMITS),
            origins=None,
            hosts=None,
            metrics=Metrics(),
            unauthenticated=None,
        )
        self.connection = Connection(self.recorder, self.state)
        self.transport = FakeTransport(self.connection, stalls=Behavior.STALLS in self.behavior)

    def split(self, data: bytes) -> Any:
        while data:
            size = self.rng.choice((1, 2, 7, 30, 200, len(data)))
            yield data[:size]
            data = data[size:]

    async def run(self) -> list[Response]:
        state = self.state
        transport = self.transport
        self.sweep()
        if Behavior.AT_CONNECTION_LIMIT in self.behavior:
            state.connections.update(PLACEHOLDER_CONNECTIONS)
        self.connection.connection_made(transport)
        state.connections.intersection_update({self.connection})
        if Behavior.DRAINS in self.behavior:
            self.chunks[len(self.chunks) // 2 : len(self.chunks) // 2] = [b""]  # An empty chunk starts the drain.
        await self.send()
        if Behavior.DISCONNECTS in self.behavior and not transport.lost:
            transport.disconnect(ConnectionResetError() if Behavior.RESETS in self.behavior else None)
        for _ in range(MAX_SWEEPS):
            if transport.lost and not state.tasks:
                break
            await self.send()
            await asyncio.sleep(SWEEP_INTERVAL_S)
            self.sweep()
            if Behavior.READS_LATE in self.behavior:
                transport.client_read()
        assert transport.lost, "the connection never closed"
        await settle()
        assert not state.tasks, "a request never finished"
        assert not state.connections
        assert not state.lingering
        return self.checked_responses()

    async def send(self) -> None:
        """Deliver the remaining chunks until the server stops reading, and let other tasks run between them."""
        while self.chunks and not self.transport.paused and not self.transport.closing:
            chunk = self.chunks.pop(0)
            if chunk:
                self.connection.data_received(chunk)
            else:
                self.drain()
            self.check_memory_bounds()
            for _ in range(self.rng.choice((0, 1, 3, 20))):
                await asyncio.sleep(0)
            self.check_memory_bounds()
        await settle()

    def drain(self) -> None:
        """Start draining, as a node does on shutdown."""
        self.state.draining = True
        self.connection.shutdown()
        if isinstance(self.recorder.app, HttpApp):
            self.recorder.app.drain()

    def check_memory_bounds(self) -> None:
        """Assert that the connection's memory use is bounded."""
        connection = self.connection
        assert len(connection.pipeline) <= MAX_PIPELINED
        assert connection.unparsed_bytes <= max(LINGER_BYTES, 2 * LIMITS.max_append_bytes) + MAX_BUFFERED_BYTES
        headers = [*connection.headers.items(), *connection.repeated_headers]
        assert sum(len(name) + len(value) for name, value in headers) <= MAX_BUFFERED_BYTES
        body_bytes = sum(
            len(exchange.body)
            for exchange in [
                *connection.pipeline,
                *((connection.active_exchange,) if connection.active_exchange else ()),
            ]
        )
        assert body_bytes <= MAX_BUFFERED_BYTES

    def sweep(self) -> None:
        state = self.state
        state.now_ms = state.clock.monotonic_ms()
        state.date_line = b"date: Sun, 15 Jun 2025 15:06:40 GMT\r\n"
        for connection in [*state.connections, *state.lingering]:
            connection.check_timeouts(state.now_ms)

    def checked_responses(self) -> list[Response]:
        """Return the responses, after checking that each is well-formed and has an allowed status."""
        methods = [request[0] for request in self.recorder.requests]
        received = responses.parse_responses(bytes(self.transport.sent), methods)
        for response in received:
            assert response.complete or response is received[-1], "a response follows an incomplete one"
            if response.until_close:
                assert response is received[-1]
            assert response.status < 500 or response.status == 503, response
            if response.status >= 400 and response.complete and not response.is_head_response:
                self.check_error_body(response)
        return received

    def check_error_body(self, response: Response) -> None:
        if isinstance(self.recorder.app, HealthApp) and b"json" not in response.headers[b"content-type"]:
            return
        assert response.headers[b"content-type"] == b"application/json"
        error = json.loads(response.body)["error"]
        assert error["code"]
        assert error["message"]
        if response.status in (429, 503):
            assert b"retry-after" in response.headers


def run_session(data: bytes) -> tuple[Session, list[Response]]:
    """Run one input against the HTTP application, and check that the node leaks nothing."""
    harness = get_harness()

    async def main() -> tuple[Session, list[Response]]:
        world = await start_node(clone_store(harness.kv), LIMITS)
        session = Session(data, world.app, world.clock)
        world.kv.stalls = 3 if Behavior.STORE_BUSY in session.behavior else 0
        received = await session.run()
        check_no_leaks(world)
        return session, received

    result: tuple[Session, list[Response]] = harness.run(main)
    return result


def check_wire(data: bytes) -> None:
    """Check the HTTP API, and compare the parsed requests with those of h11."""
    session, _ = run_session(data)
    compare_with_h11(session, data[2:])


def check_splits(data: bytes) -> None:
    """Check that the responses depend neither on how the network splits the input, nor on the use of the fast path.

    The comparison stops at the first rejection. If the input arrives in one read, the server sees a malformed request
    before it has answered the earlier ones. It then sends the rejection instead of their responses, or not at all.
    """
    sent = data[2 : 2 + LIMITS.max_header_bytes // 2]
    _, unsplit_asgi = run_session(bytes((Behavior.ASGI_ONLY, 0)) + sent)
    _, split = run_session(bytes((0, data[1] | 1 if data[1:] else 1)) + sent)
    for first, second in zip(unsplit_asgi, split, strict=False):
        if is_server_rejection(first) or is_server_rejection(second):
            return
        assert first.status == second.status
        assert first.body == second.body
        headers = [{**response.headers, b"connection": b""} for response in (first, second)]
        assert headers[0] == headers[1]


def is_server_rejection(response: Response) -> bool:
    """Return whether the HTTP server generated this response itself, without the application."""
    if response.is_head_response:
        return response.status in REJECTIONS and b"connection" in response.headers
    return REJECTIONS.get(response.status, b"").endswith(b"\r\n\r\n" + response.body)


def check_ops(data: bytes) -> None:
    """Check the operations listener, which serves health probes and metrics."""
    harness = get_harness()

    async def main() -> None:
        world = await start_node(limits=LIMITS)
        checks = {"disk": lambda: (True, "fine"), "leader": lambda: (not data[:1] > b"\x7f", "text \u00fc\nok")}
        session = Session(data, HealthApp(checks, Metrics()), world.clock)
        await session.run()

    harness.run(main)


def check_no_leaks(world: World) -> None:
    """Assert that the node is healthy and holds no resources for the closed connection."""
    assert not world.fatal
    assert world.app._bodies.used == 0
    assert not world.app.live._open_reads
    assert not any(world.metrics.live_readers.values())
    assert (world.driver.admission.pending_writes, world.driver.admission.inflight_bytes) == (0, 0)
    for meta in world.driver.replica.store.committed._metas.values():
        meta.check()


def compare_with_h11(session: Session, data: bytes) -> None:
    """Check for request smuggling: h11 must find the same requests, up to the first one that it rejects."""
    h11_requests = parse_with_h11(data)
    for index, (method, path, query, body, is_complete) in enumerate(session.recorder.requests):
        if index >= len(h11_requests):
            return
        h11_method, h11_target, h11_body, h11_complete = h11_requests[index]
        assert h11_method == method
        if h11_target.startswith(b"/"):
            assert h11_target.partition(b"?")[::2] == (path, query)
        if is_complete and h11_complete:
            assert h11_body == body, (h11_body, body)


def parse_with_h11(data: bytes) -> list[tuple[str, bytes, bytes, bool]]:
    """Return (method, target, body, is complete) for each request that h11 parses before its first error."""
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(data)
    requests: list[tuple[str, bytes, bytes, bool]] = []
    try:
        while True:
            event = parser.next_event()
            if isinstance(event, h11.Request):
                requests.append((event.method.decode(), event.target, b"", False))
            elif isinstance(event, h11.Data):
                method, target, body, _ = requests[-1]
                requests[-1] = (method, target, body + bytes(event.data), False)
            elif isinstance(event, h11.EndOfMessage):
                requests[-1] = (*requests[-1][:3], True)
                if parser.their_state is not h11.DONE or requests[-1][0] == "CONNECT":
                    return requests
                parser.send(h11.Response(status_code=200, headers=[("content-length", "0")]))
                parser.send(h11.EndOfMessage())
                parser.start_next_cycle()
            else:
                return requests
    except h11.ProtocolError:
        return requests
