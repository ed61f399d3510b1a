"""The request, commit, delivery and read metrics of the HTTP API, on a node and on a gateway."""

import asyncio

import pytest

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api.app import HttpApp
from durable_streams_cluster.http_api.mount import MountedApp
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.http_server.harness import serving
from tests.support import asgi
from tests.support.metrics import scrape
from tests.support.virtual_time_node import create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

ORIGINS = frozenset({b"http://localhost"})
APPEND = "POST /v1/stream/s\nContent-Type: text/plain\n\nhello"


async def send(app: HttpApp | MountedApp, request: str) -> asgi.Exchange:
    exchange = asgi.parse(request)
    exchange.start(app)
    await asyncio.sleep(1)
    return exchange


@pytest.mark.parametrize("role", ["node", "gateway"])
async def test_live_reads_count_as_requests_and_deliveries_but_have_no_request_latency(role: str) -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    gateway = GatewayFixture(world)
    app, metrics = (world.app, world.metrics) if role == "node" else (gateway.app, gateway.metrics)
    sse = await send(app, "GET /v1/stream/s?offset=now&live=sse")
    await send(app, "GET /v1/stream/s?offset=now&%6Cive=long-poll")
    before = scrape(metrics)
    await send(app, APPEND)
    await send(app, "GET /v1/stream/s")
    await send(app, "GET /no/such/route")
    samples = scrape(metrics)
    assert samples["http_requests_total{method=GET,status=200}"] == 3
    assert {route: histogram.count for route, histogram in metrics.http_request_seconds.items()} == {
        "stream.append": 1,
        "stream.read": 1,
    }
    assert samples["read_bytes_total{}"] == 3 * len("hello")
    for name in ("commit_seconds_count{}", "delivery_seconds_count{}"):
        assert samples[name] - before[name] == 1
    sse.disconnect()
    await settle()
    await gateway.aclose()


async def test_latency_includes_the_wait_for_the_store() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    before_s = world.metrics.commit_seconds.total
    world.kv.stalls = 10**6
    await send(world.app, APPEND)
    world.kv.stalls = 0
    await asyncio.sleep(1)
    assert world.metrics.commit_seconds.total - before_s == pytest.approx(1, abs=0.1)
    assert world.metrics.append_seconds.total == pytest.approx(1, abs=0.1)


async def test_mount_counts_cors_rejection() -> None:
    world = await start_node()
    mount = MountedApp(Limits(), ORIGINS)
    mount.start(world.app, world.app.budget, world.metrics)
    statuses = []

    async def record(message: dict[str, object]) -> None:
        statuses.append(message.get("status"))

    await mount(asgi.parse("POST /v1/stream/s\nOrigin: https://other.test").scope(), None, record)
    assert (statuses[0], world.metrics.cors_rejections) == (403, 1)


@pytest.mark.loop("uvloop", timeout_s=10)
async def test_listener_counts_cors_rejection_and_times_the_fast_path() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    async with serving(world.app, Limits(), ORIGINS, metrics=world.metrics) as server:
        client = await server.connect()
        for origin, status in ((b"https://other.test", 403), (b"http://localhost", 204)):
            head = b"POST /v1/stream/s HTTP/1.1\r\nhost: h\r\ncontent-type: text/plain\r\ncontent-length: 2\r\n"
            client.send(b"%borigin: %b\r\n\r\nhi" % (head, origin))
            assert await client.status() == status
        client.send(b"GET /v1/stream/s HTTP/1.1\r\nhost: h\r\n\r\n")
        assert await client.status() == 200
    samples = scrape(world.metrics)
    assert samples["cors_rejections_total{}"] == samples["http_requests_total{method=POST,status=403}"] == 1
    assert [samples[f"http_request_seconds_count{{route=stream.{name}}}"] for name in ("append", "read")] == [1, 1]
    assert samples["read_bytes_total{}"] == 2
