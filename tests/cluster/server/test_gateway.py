"""Tests for an in-process standalone gateway: readiness, its own token, and shutdown."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
import pytest

from durable_streams_client import tokens
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ConfigError, Forbidden, Unauthenticated, Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Addresses
from durable_streams_cluster.gateway import shards as shards_module
from durable_streams_cluster.http_server.server import HttpServer
from durable_streams_cluster.server import gateway as gateway_module
from durable_streams_cluster.server.gateway import TOKEN_TTL_S, Gateway, GatewayTokenProvider, run_gateway
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.gateway import fake_channel
from tests.cluster.gateway.fake_channel import FakeStub, make_stub, make_transport
from tests.cluster.http_server.harness import ManualClock, wait_until
from tests.support.server_process import LOOPBACK, free_ports
from tests.support.virtual_time_node import World, append, content, create, start_node

TIMEOUT_S = 20.0

pytestmark = pytest.mark.loop("uvloop", timeout_s=TIMEOUT_S, tasks_end_within_s=TIMEOUT_S)

REJECTED_TOKEN = "the cluster rejected this gateway's token (DURABLE_STREAMS_TOKEN, or the auth-file)"
SSE = "GET /v1/stream/s?offset=-1&live=sse HTTP/1.1\r\nhost: h\r\n\r\n"


def config(limits: Limits | None = None, target: str = "nowhere:1", **flags: str) -> GatewayConfig:
    ports = {"http": f"{LOOPBACK}:0", "ops": f"{LOOPBACK}:0"}
    loaded = GatewayConfig.load({"target": target, **ports, **flags}, {}, None)
    return replace(loaded, limits=limits or loaded.limits)


class GatewayFixture:
    """A starting gateway in front of a fake node whose reachability the test controls."""

    def __init__(self, gateway: Gateway, node: FakeStub, world: World) -> None:
        self.gateway = gateway
        self.node = node
        self.world = world
        self.ready: list[Addresses] = []
        self.starting = asyncio.ensure_future(gateway.start(self.ready.append))
        self.http = httpx.AsyncClient(timeout=TIMEOUT_S)

    async def wait_until_listening(self) -> None:
        await wait_until(lambda: bool(self.gateway.http.port))

    async def get(self, path: str) -> httpx.Response:
        return await self.http.get(f"http://{LOOPBACK}:{self.gateway.http.port}{path}")

    async def post(self, path: str, text: str) -> httpx.Response:
        url = f"http://{LOOPBACK}:{self.gateway.http.port}{path}"
        return await self.http.post(url, headers={"Content-Type": "text/plain"}, content=text)

    async def ops(self, path: str) -> httpx.Response:
        return await self.http.get(f"http://{LOOPBACK}:{self.gateway.ops.port}{path}")

    async def readiness(self) -> tuple[int, str]:
        response = await self.ops("/readyz?verbose")
        return response.status_code, response.text


@contextlib.asynccontextmanager
async def running_gateway(
    *, reachable: bool = True, limits: Limits | None = None, auth_file: str | None = None
) -> AsyncIterator[GatewayFixture]:
    """Run a gateway in front of a node that has a text stream ``s``."""
    world = await start_node()
    await world.streams.submit(create("s"))
    await world.streams.submit(append("s", b"one"))
    node = make_stub(world)
    node.is_reachable = reachable
    security = Security(auth_file, None, clock=SystemClock(), supervisor=Supervisor(Metrics()))
    fixture = GatewayFixture(
        Gateway(
            config=config(limits),
            security=security,
            transport=make_transport(node),
            clock=SystemClock(),
            metrics=Metrics(),
        ),
        node,
        world,
    )
    with patch.object(gateway_module, "TOPOLOGY_WAIT_S", TIMEOUT_S if reachable else 0):
        await fixture.wait_until_listening()
    try:
        if reachable:
            await fixture.starting
        yield fixture
    finally:
        fixture.starting.cancel()
        await fixture.gateway.stop()
        await fixture.http.aclose()
        assert node.open_calls == []
        assert fixture.gateway._transport._closed.is_set()  # type: ignore[attr-defined]
        for port in (fixture.gateway.http.port, fixture.gateway.ops.port):
            socket.create_server((LOOPBACK, port)).close()


# --- Readiness.


async def test_opens_http_port_only_after_it_knows_the_topology() -> None:
    knew_topology: list[bool] = []
    start_listener = HttpServer.start

    async def record_start(server: HttpServer) -> None:
        if server.name == "http":
            knew_topology.append(on_topology.called)
        await start_listener(server)

    with (
        patch.object(Gateway, "_on_topology", autospec=True, side_effect=Gateway._on_topology) as on_topology,
        patch.object(HttpServer, "start", record_start),
    ):
        async with running_gateway():
            assert knew_topology == [True]


async def test_becomes_ready_when_cluster_responds() -> None:
    async with running_gateway(reachable=False) as fixture:
        status, body = await fixture.readiness()
        assert (status, fixture.ready) == (503, [])
        assert "[-]cluster: no node " in body
        assert (await fixture.ops("/livez")).status_code == 200
        fixture.node.is_reachable = True
        await fixture.starting
        (addresses,) = fixture.ready
        assert addresses.http.port == fixture.gateway.http.port
        assert addresses.ops is not None
        assert addresses.ops.port == fixture.gateway.ops.port
        assert await fixture.readiness() == (
            200,
            "[+]cluster: reachable at nowhere:1\n[+]draining: not shutting down\nok\n",
        )
        assert (await fixture.get("/v1/stream/s?offset=-1")).text == "one"


@pytest.mark.slow
async def test_responds_503_and_warns_once_without_cluster(monkeypatch: pytest.MonkeyPatch, caplog: Any) -> None:
    monkeypatch.setattr(gateway_module, "SLOW_START_S", 0.5)
    caplog.set_level(logging.WARNING, "durable_streams_cluster")
    async with running_gateway(reachable=False, limits=Limits(proposal_timeout_s=0.3)) as fixture:
        for path in ("/v1/stream/s", "/v1/stream/s?offset=-1&live=sse", "/v1/stream/s?offset=now&live=long-poll"):
            response = await fixture.get(path)
            assert (response.status_code, response.headers["retry-after"]) == (503, "1")
            assert response.json()["error"]["message"].startswith("the cluster is unavailable: nowhere:1: ")
        await wait_until(lambda: "not serving requests yet" in caplog.text)
        assert fixture.ready == []
        _, body = await fixture.readiness()
        assert "start a node there (durable-streams serve), or set --target to a node's --grpc address" in body
    assert caplog.text.count("not serving requests yet") == 1


async def test_readiness_follows_cluster_outage_and_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shards_module, "OUTAGE_AFTER_S", 0.3)
    async with running_gateway() as fixture:
        for reachable in (False, True):
            fixture.node.is_reachable = reachable
            while (await fixture.readiness())[0] != (200 if reachable else 503):
                pass
        assert len(fixture.ready) == 1


@pytest.mark.parametrize(
    ("method", "error", "expected"),
    [
        ("watch_topology", Unavailable("not joined"), "not joined. Next step: start a node there"),
        ("watch_topology", Unauthenticated("expired", has_credentials=True), f"{REJECTED_TOKEN}: expired"),
        ("link", Forbidden("lacks a scope", "all:*"), f"{REJECTED_TOKEN}: lacks a scope"),
    ],
)
@pytest.mark.loop("virtual")
async def test_readiness_reports_failure_reason(method: str, error: Exception, expected: str) -> None:
    gateway = fake_channel.GatewayFixture(await start_node())
    shards = gateway.shards
    assert shards.check() == (False, "no node has responded yet (target: node:1)")
    tracking = asyncio.create_task(shards.run())
    with patch.object(gateway.node.handlers, method, side_effect=error):
        await asyncio.sleep(1)
    is_reachable, detail = shards.check()
    assert not is_reachable
    assert expected in detail
    assert not shards.first_connection.is_set()
    await asyncio.sleep(2)
    assert shards.check() == (True, "reachable at node:1")
    assert shards.first_connection.is_set()
    tracking.cancel()
    await gateway.aclose()


# --- The gateway's own token.


async def test_token_is_renewed_before_expiry_and_after_key_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counter = iter(range(9))
    monkeypatch.setattr(tokens, "mint", lambda key, **_: f"{key[0]}{next(counter)}")
    file = tmp_path / "auth.toml"
    clock = ManualClock()
    file.write_text(f'[signing]\nkeys = ["{32 * "a"}"]')
    security = Security(str(file), None, clock=clock, supervisor=Supervisor(Metrics()))
    token = GatewayTokenProvider(security, clock)
    assert (token(), token()) == ("a0", "a0")
    wall_ms = clock.wall_ms() + int(TOKEN_TTL_S * 500) + 1
    monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms)
    assert (token(), token()) == ("a1", "a1")
    file.write_text(f'[signing]\nkeys = ["{32 * "b"}", "{32 * "a"}"]')
    watching = asyncio.create_task(security.watch(Supervisor(Metrics()), lambda _: asyncio.sleep(0)))
    await wait_until(lambda: token() == "b2")
    watching.cancel()


@pytest.mark.parametrize("jump_s", [TOKEN_TTL_S, -120], ids=["suspend", "clock set back"])
def test_token_is_renewed_after_wall_clock_jump(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, jump_s: float) -> None:
    minted = iter(["first", "second"])
    monkeypatch.setattr(tokens, "mint", lambda _key, **_: next(minted))
    file = tmp_path / "auth.toml"
    file.write_text(f'[signing]\nkeys = ["{32 * "a"}"]')
    clock = ManualClock()
    security = Security(str(file), None, clock=clock, supervisor=Supervisor(Metrics()))
    token = GatewayTokenProvider(security, clock)
    assert token() == "first"

    wall_ms = clock.wall_ms() + int(jump_s * 1000)
    monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms)
    assert (token(), token()) == ("second", "second")


# --- Shutdown.


async def test_stop_ends_live_reads_with_control_event() -> None:
    async with running_gateway() as fixture:
        reader, writer = await asyncio.open_connection(LOOPBACK, fixture.gateway.http.port)
        writer.write(SSE.encode())
        first_events = await reader.readuntil(b'"upToDate":true}')
        poll = asyncio.ensure_future(fixture.get("/v1/stream/s?offset=now&live=long-poll"))
        await wait_until(lambda: fixture.gateway.metrics.live_readers["long-poll"] == 1)
        stopping = asyncio.ensure_future(fixture.gateway.stop())
        last = await reader.read()
        assert b"data:one" in first_events
        assert b"event: control" in last
        assert last.endswith(b"0\r\n\r\n")
        assert (await poll).status_code == 204
        await stopping
        writer.close()


async def test_is_not_ready_while_draining() -> None:
    async with running_gateway() as fixture:
        fixture.node.method_delays["Read"] = 0.5
        response = asyncio.ensure_future(fixture.get("/v1/stream/s?offset=-1"))
        await wait_until(lambda: fixture.node.call_counts["Read"] == 1)
        stopping = asyncio.ensure_future(fixture.gateway.stop())
        await asyncio.sleep(0)
        status, body = await fixture.readiness()
        assert (status, "[-]draining: shutting down" in body) == (503, True)
        assert (await response).text == "one"
        await stopping


async def test_pending_requests_get_error_before_drain_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """If its connection closed without a response, a client might repeat an append that was already stored."""
    monkeypatch.setattr(gateway_module, "FINAL_REPLY_S", 1.0)
    async with running_gateway(limits=replace(Limits(), drain_timeout_s=1.2)) as fixture:
        fixture.node.method_delays["reply to Link"] = 60
        post = asyncio.ensure_future(fixture.post("/v1/stream/s", "two"))
        # The append is stored, but its response is delayed.
        while await content(fixture.world, "s") != b"onetwo":  # noqa: ASYNC110
            await asyncio.sleep(0)
        read = asyncio.ensure_future(fixture.get("/v1/stream/s?offset=-1"))
        await wait_until(lambda: bool(fixture.node.call_counts["Read"]))
        await fixture.gateway.stop()
        responses = [await read, await post]
        assert [response.status_code for response in responses] == [503, 409]
        assert responses[0].headers["retry-after"] == "1"
        assert [response.json()["error"]["code"] for response in responses] == ["unavailable", "outcome_unknown"]


async def test_rejects_requests_without_credentials(tmp_path: Path) -> None:
    (tmp_path / "auth.toml").write_text(f'[signing]\nkeys = ["{32 * "k"}"]')
    async with running_gateway(auth_file=str(tmp_path / "auth.toml")) as fixture:
        assert (await fixture.get("/v1/stream/s")).status_code == 401
        assert (await fixture.post("/v1/stream/s", "two")).status_code == 401


async def test_stops_before_cluster_responds() -> None:
    (port,) = free_ports(1)
    stopping = asyncio.Event()
    ready = asyncio.Event()
    running = asyncio.ensure_future(run_gateway(config(target=f"{LOOPBACK}:{port}"), stopping, lambda *_: ready.set()))
    await asyncio.sleep(0.1)
    stopping.set()
    await running
    assert not ready.is_set()


@pytest.mark.parametrize("listener", ["http", "ops"])
async def test_address_in_use_fails_start_and_releases_ports(listener: str) -> None:
    ports = dict(zip(("http", "ops"), free_ports(2), strict=True))
    with socket.create_server((LOOPBACK, ports[listener])):
        flags = {name: f"{LOOPBACK}:{port}" for name, port in ports.items()}
        with pytest.raises(ConfigError, match=f"{listener}: cannot listen on {flags[listener]}: the address is in use"):
            await run_gateway(config(**flags), asyncio.Event(), lambda *_: None)
    for port in ports.values():
        socket.create_server((LOOPBACK, port)).close()


async def test_exports_live_read_metrics() -> None:
    async with running_gateway() as fixture:
        reader, writer = await asyncio.open_connection(LOOPBACK, fixture.gateway.http.port)
        writer.write(SSE.encode())
        await reader.readuntil(b'"upToDate":true}')
        body = (await fixture.ops("/metrics")).text
        assert "durable_streams_upstream_follows 1.0" in body
        assert 'durable_streams_live_readers{mode="sse"} 1.0' in body
        writer.close()


async def test_transport_uses_all_configured_targets() -> None:
    loaded = config(target="a:1,b:2")
    transport = GrpcTransport(loaded.target, loaded.token)
    assert sorted(transport._table.default._targets) == ["a:1", "b:2"]
    await transport.aclose()
