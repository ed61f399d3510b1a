"""Append metrics and request body buffering of the HTTP application."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from durable_streams_cluster.common.limits import KIB, MIN_TRANSFER_BYTES_PER_S, Limits
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, content, settle, start_node

pytestmark = pytest.mark.loop("virtual")

APPEND = "POST /v1/stream/s\ncontent-type: text/plain\n"
PRODUCER = "producer-id: p\nproducer-epoch: 0\nproducer-seq: 0\n"


async def send_request(world: World, request: str) -> Exchange:
    exchange = asgi.parse(request)
    exchange.start(world.app)
    await exchange.finish()
    return exchange


async def test_append_metrics_count_only_stored_appends() -> None:
    world = await start_node()
    assert (await send_request(world, APPEND + "\nnobody")).status == 404
    await send_request(world, "PUT /v1/stream/s\ncontent-type: text/plain\n\n")
    assert (await send_request(world, "POST /v1/stream/s\ncontent-type: text/html\n\nx")).status == 409
    assert (world.metrics.appends, world.metrics.append_bytes) == (0, 0)
    assert (await send_request(world, APPEND + PRODUCER + "\nfive!")).status == 200
    assert (await send_request(world, APPEND + PRODUCER + "\nfive!")).status == 204
    assert (await send_request(world, "POST /v1/stream/s\nstream-closed: true\n\n")).status == 204
    assert (world.metrics.appends, world.metrics.append_bytes) == (1, 5)


@pytest.mark.loop("asyncio")
async def test_bodies_awaiting_decoding_count_against_inflight_limit() -> None:
    """Otherwise bodies could queue up for a decoding thread without limit."""
    limits = Limits(max_append_bytes=300 * KIB, max_inflight_bytes=400 * KIB, proposal_timeout_s=0.2)
    world = await start_node(limits=limits)
    await send_request(world, "PUT /v1/stream/s\ncontent-type: application/json\n\n")
    body = '"' + "x" * (299 * KIB) + '"'
    request = f"POST /v1/stream/s\ncontent-type: application/json\n\n{body}"
    executor = ThreadPoolExecutor(1)
    unblock = threading.Event()
    # Block the thread, so that the first body is not decoded before the others arrive.
    executor.submit(unblock.wait, 60)
    asyncio.get_running_loop().set_default_executor(executor)
    tasks = [asyncio.ensure_future(send_request(world, request)) for _ in range(4)]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    unblock.set()
    statuses = [exchange.status for exchange in await asyncio.gather(*tasks)]
    assert statuses == [204, 204, 204, 429], "one body fits the budget, and two fit the allowance"
    assert (await send_request(world, request)).status == 204, "the reserved bytes were not released"


@pytest.mark.parametrize("chunks", [[], [b"", b"x"], [b"x", b"y"]], ids=["no chunk", "empty chunk", "one chunk"])
async def test_incomplete_body_times_out(chunks: list[bytes]) -> None:
    """Regression: there was no timeout before the first byte, so such a request held its connection forever."""
    world = await start_node(limits=Limits(body_timeout_s=5))
    exchange = Exchange("POST", b"/v1/stream/s", [(b"content-type", b"text/plain")], chunks)
    exchange.more_body = True
    start_ms = world.clock.monotonic_ms()
    exchange.start(world.app)
    await exchange.finish()
    assert (exchange.status, world.clock.monotonic_ms() - start_ms) == (408, 5_000)
    assert world.app._bodies.used == 0


@pytest.mark.parametrize(("chunk_bytes", "status"), [(MIN_TRANSFER_BYTES_PER_S // 100, 201), (1, 408)])
async def test_body_may_take_longer_than_timeout_unless_it_trickles(chunk_bytes: int, status: int) -> None:
    world = await start_node(limits=Limits(body_timeout_s=0.05))
    exchange = Exchange("PUT", b"/v1/stream/s", [(b"content-type", b"text/plain")], [])
    remaining = iter(range(19, -1, -1))
    sent = []

    async def receive() -> dict[str, Any]:
        await asyncio.sleep(0.01)
        return {"type": "http.request", "body": bytes(chunk_bytes), "more_body": next(remaining) > 0}

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    await world.app(exchange.scope(), receive, send)
    assert sent[0]["status"] == status


async def test_accepts_delayed_body_and_stops_waiting_on_disconnect() -> None:
    world = await start_node()
    await send_request(world, "PUT /v1/stream/s\ncontent-type: text/plain\n\n")
    late, disconnected = (Exchange("POST", b"/v1/stream/s", [(b"content-type", b"text/plain")], []) for _ in range(2))
    for exchange in (late, disconnected):
        exchange.start(world.app)
    await settle()
    late.send_chunk(b"abc")
    disconnected.disconnect()
    await late.finish()
    await disconnected.finish()
    assert (late.status, disconnected.status) == (204, 400)
    assert await content(world, "s") == b"abc"
