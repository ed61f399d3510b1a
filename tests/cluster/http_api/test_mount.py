"""The mounted application before, during and after its node's run, and the cancellation of its requests."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_cluster.common.limits import MIB, Limits
from durable_streams_cluster.http_api.mount import MountedApp, MountedFrontend
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, content, settle, simulate, start_node

pytestmark = pytest.mark.loop("virtual")

PUT = "PUT /v1/stream/s\ncontent-type: text/plain\n\nx"
POST = "POST /v1/stream/s\ncontent-type: text/plain\n"
PRODUCER = "producer-id: p\nproducer-epoch: 0\nproducer-seq: 7\n"
LIMITS = replace(Limits(), write_timeout_s=5)


class MountedNode:
    """A mounted application and its node."""

    def __init__(self, world: World, mount: MountedApp) -> None:
        self.world = world
        self.mount = mount

    def begin(self, request: str) -> Exchange:
        exchange = asgi.parse(request)
        exchange.start(self.mount)
        return exchange

    async def request(self, request: str) -> Exchange:
        exchange = self.begin(request)
        await exchange.finish()
        return exchange


@asynccontextmanager
async def mounted_node() -> AsyncIterator[MountedNode]:
    world = await start_node(limits=LIMITS)
    node = MountedNode(world, MountedApp(LIMITS, None))
    node.mount.start(world.app, world.app.budget, world.metrics)
    try:
        yield node
    finally:
        await node.mount.stop()


def status_and_code(exchange: Exchange) -> tuple[int | None, str]:
    return exchange.status, json.loads(exchange.body)["error"]["code"]


async def test_returns_503_before_start_and_after_stop() -> None:
    world = await start_node()
    node = MountedNode(world, MountedApp(LIMITS, None))

    async def assert_unavailable() -> None:
        response = await node.request(PUT)
        assert (response.status, response.header(b"retry-after")) == (503, b"1")
        assert b"is not running" in response.body
        head = await node.request("HEAD /v1/stream/s\n\n")
        assert (head.status, head.body) == (503, b"")

    await assert_unavailable()
    for _ in range(2):
        frontend = MountedFrontend(mount=node.mount, app=world.app, budget=world.app.budget, metrics=world.metrics)
        await assert_unavailable()
        await frontend.start()
        assert (await node.request(PUT)).status in (200, 201)
        await frontend.stop()
        await assert_unavailable()


def test_rejects_request_from_another_event_loop() -> None:
    mount = MountedApp(LIMITS, None)

    async def start() -> None:
        app = (await start_node()).app
        mount.start(app, app.budget, Metrics())

    async def send_request() -> None:
        exchange = asgi.parse(PUT)
        exchange.start(mount)
        await exchange.finish()
        assert exchange.status == 503
        assert b"another event loop" in exchange.body

    simulate(start)
    simulate(send_request)


async def test_handles_lifespan_and_websocket_scopes() -> None:
    mount = MountedApp(LIMITS, None)
    sent = []

    async def send(message: Any) -> None:
        sent.append(message["type"])

    async def receive() -> Any:
        return {"type": "lifespan.shutdown" if sent else "lifespan.startup"}

    await mount({"type": "lifespan"}, receive, send)
    await mount({"type": "websocket"}, receive, send)
    assert sent == ["lifespan.startup.complete", "lifespan.shutdown.complete", "websocket.close"]


# --- Resolving the stream path from different scopes.


@pytest.mark.parametrize(
    "scope",
    [
        {"raw_path": b"/v1/stream/a%2Fb%20%C3%A9%25", "path": "/v1/stream/a/b \u00e9%"},
        {"raw_path": None, "path": "/v1/stream/a/b \u00e9%"},
        {"path": "/v1/stream/a/b \u00e9%"},
        # The host strips the mount point from path but not from raw_path (Starlette before 0.33, and others).
        {"raw_path": b"/app/v1/stream/a%2Fb%20%C3%A9%25", "path": "/v1/stream/a/b \u00e9%", "root_path": "/app"},
        {"raw_path": b"/app/v1/stream/a%2Fb%20%C3%A9%25", "path": "/app/v1/stream/a/b \u00e9%", "root_path": "/app"},
        {"path": "/app/v1/stream/a/b \u00e9%", "root_path": "/app"},
        {"path": "/v1/stream/a/b \u00e9%", "root_path": "/app"},
        {"path": "/sub/v1/stream/a/b \u00e9%", "root_path": "/app/sub"},
        # Middleware rewrites path without updating raw_path.
        {"raw_path": b"/old/place", "path": "/v1/stream/a/b \u00e9%"},
        {"raw_path": b"/v1/stream/a%2Fb%20%C3%A9%25?offset=-1", "path": "/v1/stream/a/b \u00e9%"},
    ],
)
async def test_resolves_same_stream_from_every_scope_variant(scope: dict[str, Any]) -> None:
    async with mounted_node() as node:
        exchange = asgi.parse(PUT)
        base_scope = exchange.scope()
        del base_scope["raw_path"]
        exchange.scope = lambda _="": base_scope | scope  # type: ignore[method-assign, misc]
        exchange.start(node.mount)
        await exchange.finish()
        assert exchange.status == 201, exchange.body
        assert await content(node.world, "a/b \u00e9%") == b"x"
        location = exchange.header(b"location")
        assert location is not None
        root = scope.get("root_path", "").encode()
        assert location.startswith(b"http://h%s/v1/stream/a" % root)
        assert location.endswith(b"b%20%C3%A9%25")


async def test_rejects_non_utf8_path() -> None:
    async with mounted_node() as node:
        exchange = asgi.parse("GET /\n\n")
        base_scope = exchange.scope() | {"path": "/v1/stream/\udcff", "raw_path": None}
        exchange.scope = lambda _="": base_scope  # type: ignore[method-assign, misc]
        exchange.start(node.mount)
        await exchange.finish()
        assert exchange.status == 400
        assert b"is not UTF-8" in exchange.body


# --- Shutdown.


async def test_drain_waits_for_requests_in_flight_and_rejects_new_ones() -> None:
    async with mounted_node() as node:
        await node.request(PUT)
        late = Exchange("POST", b"/v1/stream/s", [(b"content-type", b"text/plain")], [])
        late.start(node.mount)
        await settle()
        draining = asyncio.ensure_future(node.mount.drain(60))
        await settle()
        assert (await node.request(PUT)).status == 503
        assert not draining.done()
        late.send_chunk(b"late")
        assert await draining
        assert late.status == 204


async def test_drain_timeout_reports_unknown_outcome_for_writes() -> None:
    async with mounted_node() as node:
        await node.request(PUT)
        node.world.disk.hold = True
        writes = [
            node.begin(POST + "\ny"),
            node.begin(POST + PRODUCER + "\ny"),
            node.begin("DELETE /v1/stream/s\n\n"),
        ]
        poll = node.begin("GET /v1/stream/s?offset=now&live=long-poll\n\n")
        tail = node.begin("GET /v1/stream/s?offset=-1&live=sse\n\n")
        await settle()
        assert tail.status == 200
        assert not await node.mount.drain(3)
        for exchange in (*writes, poll, tail):
            assert exchange.done
            await exchange.finish()
        assert list(map(status_and_code, writes)) == [
            (409, "outcome_unknown"),
            (504, "outcome_unknown"),
            (504, "outcome_unknown"),
        ]
        assert writes[1].header(b"producer-expected-seq") == b"7"
        assert status_and_code(poll) == (503, "unavailable")
        assert not tail.ended, "the response must stay incomplete, so that the client reconnects"
        node.world.disk.release()


async def test_cancellation_by_host_ends_request() -> None:
    async with mounted_node() as node:
        await node.request(PUT)
        tail = node.begin("GET /v1/stream/s?offset=-1&live=sse\n\n")
        await settle()
        assert node.world.metrics.live_readers["sse"] == 1
        tail.cancel()
        with pytest.raises(asyncio.CancelledError):
            await tail.finish()
        assert node.world.metrics.live_readers["sse"] == 0
        assert not node.mount._in_flight


async def test_slow_reader_receives_body_that_takes_longer_than_write_timeout() -> None:
    async with mounted_node() as node:
        await node.request(PUT + "x" * 3 * MIB)
        exchange = asgi.parse("GET /v1/stream/s?offset=-1\n\n")
        received = bytearray()

        async def send(message: dict[str, Any]) -> None:
            await asyncio.sleep(4 * len(message.get("body", b"")) / MIB)
            received.extend(message.get("body", b""))

        await node.mount(exchange.scope(), exchange._receive, send)
        assert len(received) == 3 * MIB + 1


async def test_stalled_reader_counts_against_budget_until_write_timeout() -> None:
    async with mounted_node() as node:
        await node.request(PUT)
        exchange = asgi.parse("GET /v1/stream/s?offset=-1\n\n")
        sent_types = []

        async def send(message: dict[str, Any]) -> None:
            sent_types.append(message["type"])
            if message["type"] == "http.response.body":
                await asyncio.Event().wait()

        start_ms = node.world.clock.monotonic_ms()
        read_task = asyncio.ensure_future(node.mount(exchange.scope(), exchange._receive, send))
        await settle()
        assert node.world.app.budget.unsent_bytes == 1
        await read_task
        assert node.world.clock.monotonic_ms() - start_ms == 5_000
        assert node.world.app.budget.unsent_bytes == 0
        assert sent_types == ["http.response.start", "http.response.body"]
