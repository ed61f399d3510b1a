"""Fuzz targets for raw socket input, which run the HTTP server, the application and a node in virtual time.

An input consists of one byte of ``Ways`` flags, one byte that seeds how the rest is split into reads, and the bytes
that the client sends. The client then waits. For any input, the server must respond or reject the request, close the
connection in bounded time, and leak nothing.
"""

import asyncio
import json
from enum import IntFlag
from random import Random
from typing import Any

import h11

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.http_api.app import GatewayApp
from durable_streams_cluster.http_server.connection import (
    LINGER_BYTES,
    MAX_PIPELINED,
    REFUSALS,
    Connection,
    SharedState,
)
from durable_streams_cluster.telemetry.health import HealthApp
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.fuzz import responses
from tests.fuzz.harness import LIMITS, Asked, Wire, copied, server, settle
from tests.fuzz.responses import Response
from tests.support.virtual_time_node import World, started

STEP_S = 2.0
"""The virtual time between two timeout sweeps."""
STEPS = 120
"""The number of sweeps within which the connection must close. It allows for 32 consecutive live reads."""
OTHERS: frozenset[Any] = frozenset(range(LIMITS.max_connections))
"""Placeholders that fill all of the server's connection slots."""
MAX_STATE = LIMITS.max_header_bytes + 64 * 1024


class Ways(IntFlag):
    """The behaviour of the client and the node."""

    STALLS = 1
    """The client does not read."""
    DRAINS = 2
    """The server starts draining halfway through the input."""
    LEAVES = 4
    """The client disconnects after the last byte."""
    RESETS = 8
    """The disconnect is a connection reset."""
    READS_LATE = 16
    """A stalled client reads the buffered data every two seconds."""
    FULL = 32
    """The server is at its connection limit."""
    BUSY = 64
    """The store rejects the first three writes."""


class Play:
    """The execution of one input, from opening the connection to closing it."""

    def __init__(self, data: bytes, app: Any, clock: Any) -> None:
        ways, seed = [*data[:2], 0, 0][:2]
        self.ways = Ways(ways & 127)
        self.rng = Random(seed)
        self.pieces = list(self.cut(data[2:])) if seed else [data[2:]]
        self.asked = server().app = Asked(app)
        self.state = SharedState(LIMITS, clock, budget=ResponseBudget(LIMITS), origins=None)
        self.connection = Connection(server().config, self.state)
        self.wire = Wire(self.connection, stalls=Ways.STALLS in self.ways)

    def cut(self, data: bytes) -> Any:
        while data:
            size = self.rng.choice((1, 2, 7, 30, 200, len(data)))
            yield data[:size]
            data = data[size:]

    async def play(self) -> list[Response]:
        state, wire = self.state, self.wire
        self.sweep()
        if Ways.FULL in self.ways:
            state.connections.update(OTHERS)
        self.connection.connection_made(wire)
        state.connections.intersection_update({self.connection})
        if Ways.DRAINS in self.ways:
            self.pieces[len(self.pieces) // 2 : len(self.pieces) // 2] = [b""]  # An empty chunk starts the drain.
        await self.send()
        if Ways.LEAVES in self.ways and not wire.lost:
            wire.lose(ConnectionResetError() if Ways.RESETS in self.ways else None)
        for _ in range(STEPS):
            if wire.lost and not state.tasks:
                break
            await self.send()
            await asyncio.sleep(STEP_S)
            self.sweep()
            if Ways.READS_LATE in self.ways:
                wire.take()
        assert wire.lost, "the connection never closed"
        await settle()
        assert not state.tasks, "a request never finished"
        assert not state.connections
        assert not state.lingering
        return self.answers()

    async def send(self) -> None:
        """Deliver the remaining chunks until the server stops reading, and let other tasks run between them."""
        while self.pieces and not self.wire.paused and not self.wire.closing:
            piece = self.pieces.pop(0)
            if piece:
                self.connection.data_received(piece)
            else:
                self.drain()
            self.bounded()
            for _ in range(self.rng.choice((0, 1, 3, 20))):
                await asyncio.sleep(0)
            self.bounded()
        await settle()

    def drain(self) -> None:
        """Start draining, as a node does on shutdown."""
        self.state.draining = True
        self.connection.shutdown()
        if isinstance(self.asked.app, GatewayApp):
            self.asked.app.drain()

    def bounded(self) -> None:
        """Assert that the connection's memory use is bounded."""
        connection = self.connection
        assert len(connection.pipeline) <= MAX_PIPELINED
        assert connection.unparsed <= max(LINGER_BYTES, 2 * LIMITS.max_append_bytes) + MAX_STATE
        assert sum(len(name) + len(value) for name, value in connection.headers or ()) <= MAX_STATE
        waiting = [exchange for exchange, _ in connection.pipeline]
        held = sum(len(each.body) for each in [*waiting, *((connection.answering,) if connection.answering else ())])
        assert held <= MAX_STATE

    def sweep(self) -> None:
        state = self.state
        state.now_ms = state.clock.steady_ms()
        state.date_line = b"date: Sun, 15 Jun 2025 15:06:40 GMT\r\n"
        for connection in [*state.connections, *state.lingering]:
            connection.check_timeouts(state.now_ms)  # type: ignore[union-attr]

    def answers(self) -> list[Response]:
        """Return the responses, after checking that each is well-formed and has an allowed status."""
        methods = [request[0] for request in self.asked.requests]
        found = responses.read(bytes(self.wire.sent), methods)
        for response in found:
            assert response.complete or response is found[-1], "a response follows an incomplete one"
            if response.until_close:
                assert response is found[-1]
            assert response.status < 500 or response.status in (501, 503), response
            if response.status >= 400 and response.complete and not response.bodiless:
                self.reasoned(response)
        return found

    def reasoned(self, response: Response) -> None:
        if isinstance(self.asked.app, HealthApp) and b"json" not in response.headers[b"content-type"]:
            return
        assert response.headers[b"content-type"] == b"application/json"
        error = json.loads(response.body)["error"]
        assert error["code"]
        assert error["message"]
        if response.status in (429, 503):
            assert b"retry-after" in response.headers


def played(data: bytes) -> tuple[Play, list[Response]]:
    """Run one input against the HTTP application, and check that the node leaks nothing."""
    one = server()

    async def main() -> tuple[Play, list[Response]]:
        world = await started(copied(one.kv), LIMITS)
        play = Play(data, world.app, world.clock)
        world.kv.stalls = 3 if Ways.BUSY in play.ways else 0
        found = await play.play()
        check_world(world)
        return play, found

    result: tuple[Play, list[Response]] = one.run(main)
    return result


def check_wire(data: bytes) -> None:
    """Check the HTTP API, and compare the parsed requests with those of h11."""
    play, _ = played(data)
    check_other_parser(play, data[2:])


def check_splits(data: bytes) -> None:
    """Check that the responses do not depend on how the network splits the input.

    The comparison stops at the first rejection. If the input arrives in one read, the server sees a malformed request
    before it has answered the earlier ones. It then sends the rejection instead of their responses, or not at all.
    """
    sent = data[2 : 2 + LIMITS.max_header_bytes // 2]
    whole, cut = (played(bytes((0, seed)) + sent)[1] for seed in (0, data[1] | 1 if data[1:] else 1))
    for one, other in zip(whole, cut, strict=False):
        if is_refusal(one) or is_refusal(other):
            return
        assert one.status == other.status
        assert one.body == other.body
        same = [{**each.headers, b"connection": b""} for each in (one, other)]
        assert same[0] == same[1]


def is_refusal(response: Response) -> bool:
    """Return whether the HTTP server generated this response itself, without the application."""
    if response.bodiless:
        return response.status in REFUSALS and b"connection" in response.headers
    return REFUSALS.get(response.status, b"").endswith(b"\r\n\r\n" + response.body)


def check_ops(data: bytes) -> None:
    """Check the operations listener, which serves health probes and metrics."""
    one = server()

    async def main() -> None:
        world = await started(limits=LIMITS)
        checks = {"disk": lambda: (True, "fine"), "leader": lambda: (not data[:1] > b"\x7f", "text \u00fc\nok")}
        play = Play(data, HealthApp(checks, Metrics()), world.clock)
        await play.play()

    one.run(main)


def check_world(world: World) -> None:
    """Assert that the node is healthy and holds no resources for the closed connection."""
    assert not world.fatal
    assert world.app._buffered == 0
    assert not world.app.live._open
    assert not any(world.metrics.live_readers.values())
    assert (world.driver.admission.waiting, world.driver.admission.inflight_bytes) == (0, 0)
    for meta in world.driver.replica.store.committed._metas.values():
        meta.check()


def check_other_parser(play: Play, data: bytes) -> None:
    """Check for request smuggling: h11 must find the same requests, up to the first one that it rejects."""
    theirs = requests_of(data)
    for place, (method, path, query, body, whole) in enumerate(play.asked.requests):
        if place >= len(theirs):
            return
        their_method, their_target, their_body, their_end = theirs[place]
        assert their_method == method
        if their_target.startswith(b"/") and b"#" not in their_target:
            assert their_target.partition(b"?")[::2] == (path, query)
        if whole and their_end:
            assert their_body == body, (their_body, body)


def requests_of(data: bytes) -> list[tuple[str, bytes, bytes, bool]]:
    """Return (method, target, body, is complete) for each request that h11 parses before its first error."""
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(data)
    found: list[tuple[str, bytes, bytes, bool]] = []
    try:
        while True:
            event = parser.next_event()
            if isinstance(event, h11.Request):
                found.append((event.method.decode(), event.target, b"", False))
            elif isinstance(event, h11.Data):
                method, target, body, _ = found[-1]
                found[-1] = (method, target, body + bytes(event.data), False)
            elif isinstance(event, h11.EndOfMessage):
                found[-1] = (*found[-1][:3], True)
                if parser.their_state is not h11.DONE or found[-1][0] == "CONNECT":
                    return found
                parser.send(h11.Response(status_code=200, headers=[("content-length", "0")]))
                parser.send(h11.EndOfMessage())
                parser.start_next_cycle()
            else:
                return found
    except h11.ProtocolError:
        return found
