"""Tests for the services of a node that has joined a cluster but has no leader or no quorum."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import httpx
import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.http_server.server import HttpServer
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.raft import DiskPressure, Member
from durable_streams_cluster.raft.messages import Heartbeat
from durable_streams_cluster.replica.messages import Envelope, ForwardedBatch
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.server.environment import Environment
from durable_streams_cluster.server.readiness import Readiness
from durable_streams_cluster.server.services import MIN_DRAIN_STEP_S, NodeServices
from durable_streams_cluster.server.sharding import Peering
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import Kv, SpaceReport
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.interface import NullTransport, Transport
from durable_streams_cluster.transport.send_queue import Lane
from tests.support.fake_followers import FIRST_PEER, SECOND_PEER, FakeFollowers
from tests.support.http_stack import http_server
from tests.support.virtual_time_node import SimulatedClock, SimulatedDisk, StallingKv

N1 = NodeId("n1")
N2 = NodeId("n2")
TEXT = {"content-type": "text/plain"}
STORED_IDENTITY = StoredIdentity(
    N1, 1, "c-1", (Member(N1, 1), Member(N2, 2), Member(NodeId("n3"), 3)), bootstrapped=True
)


class SilentTransport:
    """A transport whose peers accept every payload and never reply."""

    def __init__(self) -> None:
        self.forwarded = asyncio.Event()

    def transferring_peers(self) -> tuple[NodeId, ...]:
        return ()

    def send(self, to: NodeId, payload: bytes, lane: Lane) -> bool:
        if any(isinstance(message, ForwardedBatch) for message in codec.unpack(payload).messages):
            self.forwarded.set()
        return True


def build(
    config: Config,
    kv: Kv,
    transport: Transport,
    environment: Environment,
    create_frontend: Callable[..., Any],
    *,
    connected: Collection[NodeId] = (),
    readiness: Readiness | None = None,
) -> NodeServices:
    peer_transport = MagicMock(send=transport.send, is_connected=connected.__contains__, outages=dict)
    endpoint = Mock(transport=peer_transport, persist=AsyncMock())
    core = NodeCore(
        config=config,
        environment=environment,
        authenticator=None,
        metrics=Metrics(),
        readiness=readiness or Readiness({}),
    )
    joined = JoinResult(stored_identity=STORED_IDENTITY, address="n1:1", members={}, seeds=())
    return NodeServices(
        core=core,
        config=config,
        kv=kv,
        stored_identity=STORED_IDENTITY,
        peering=Peering(endpoint, joined, Mock(), Mock()),
        client_address="",
        http_extensions=[],
        create_frontend=create_frontend,
        streams_url=str,
        on_fatal=lambda _: None,
    )


def one_of_three(transport: Transport, **limits: float) -> tuple[NodeServices, HttpServer]:
    """Build the services of n1 in a three-node cluster whose other members are down."""
    config = Config.load({}, {}, None)
    config = replace(config, limits=replace(config.limits, **limits))
    services = build(
        config, MemoryKv(), transport, Environment(), lambda app: http_server(app, "127.0.0.1", 0, config.limits)
    )
    return services, services.frontend


async def start_listening(services: NodeServices, http: HttpServer) -> tuple[asyncio.Task[None], str]:
    """Start the services. Once HTTP is listening, return the start task and the URL of a stream."""
    listen = http.start
    is_listening = asyncio.Event()

    async def start_and_signal() -> None:
        await listen()
        is_listening.set()

    http.start = start_and_signal  # type: ignore[method-assign]
    starting = asyncio.create_task(services.start())
    await is_listening.wait()
    return starting, f"http://127.0.0.1:{http.port}/v1/stream/s"


async def start_as_follower(services: NodeServices, http: HttpServer) -> tuple[asyncio.Task[None], str]:
    """Do the same as ``start_listening``, then deliver a heartbeat that makes n2 the leader."""
    started = await start_listening(services, http)
    ((_, _, payload),) = codec.pack([Envelope(N1, Heartbeat(Term(1), Index(0), 0))])
    services.driver.deliver(N2, 2, payload)
    return started


@pytest.mark.parametrize(
    ("connected", "advice"),
    [
        ([], "is needed). Next step: start the nodes that are down, and check the connections"),
        ([N2], "is reachable). Next step: if this persists, check that the other nodes can reach this node"),
    ],
    ids=["minority", "majority"],
)
async def test_suggests_quorum_loss_only_if_majority_is_unreachable(connected: list[NodeId], advice: str) -> None:
    config = Config.load({}, {}, None)
    readiness = Readiness({})
    services = build(
        config, MemoryKv(), SilentTransport(), Environment(), Mock(), connected=connected, readiness=readiness
    )
    assert f"no leader (a majority of n1, n2, n3 {advice}" in readiness.checks["leader"]()[1]
    assert services.driver.close()


async def test_requests_time_out_before_first_leader() -> None:
    """Regression: a member that started while its peers were down never timed out any request."""
    services, http = one_of_three(NullTransport(), proposal_timeout_s=0.1)
    starting, stream = await start_listening(services, http)
    async with httpx.AsyncClient(timeout=20) as client:
        for response in await asyncio.gather(
            client.get(stream),
            client.get(stream, params={"offset": "now", "live": "sse"}),
            client.put(stream, headers=TEXT),
        ):
            assert (response.status_code, response.headers["retry-after"]) == (503, "1")
            assert "timed out waiting for the leader" in response.json()["error"]["message"]
    assert not starting.done(), "startup must wait for a leader"
    starting.cancel()
    await services.drain()
    assert services.driver.close()


async def test_removed_node_reports_unknown_outcome_for_forwarded_write() -> None:
    """The client must get ``outcome_unknown``, not a closed connection or a claim that nothing was stored."""
    transport = SilentTransport()
    services, http = one_of_three(transport, proposal_timeout_s=600)
    driver = services.driver
    starting, stream = await start_as_follower(services, http)
    async with httpx.AsyncClient(timeout=60) as client:
        writing = asyncio.create_task(client.put(stream, headers=TEXT))
        await transport.forwarded.wait()
        driver.mark_removed("n3")
        assert (await client.get(stream)).status_code == 503
        assert not writing.done()
        starting.cancel()
        await services.drain()
        response = await writing
        assert (response.status_code, response.json()["error"]["code"]) == (504, "outcome_unknown")
    assert driver.close()


async def test_requests_without_quorum_get_error_before_drain_deadline() -> None:
    """A closed connection would make clients resend writes that may already be stored."""
    transport = SilentTransport()
    services, http = one_of_three(transport, proposal_timeout_s=600, drain_timeout_s=3)
    driver = services.driver
    starting, stream = await start_as_follower(services, http)
    async with httpx.AsyncClient(timeout=60) as client:
        writing = asyncio.create_task(client.post(stream, headers=TEXT, content=b"x"))
        await transport.forwarded.wait()
        reading = asyncio.create_task(client.get(stream))
        # Wait for the write, the read, and the read barrier of the startup.
        while driver.replica.pending < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        starting.cancel()
        await services.drain()
        response = await writing
        assert (response.status_code, response.json()["error"]["code"]) == (409, "outcome_unknown")
        assert (await reading).status_code == 503
    assert driver.close()


@asynccontextmanager
async def simulated_services(kv: StallingKv) -> AsyncIterator[NodeServices]:
    """Run n1 of a three-node cluster in simulated time, with the other members down."""
    config = Config.load({}, {}, None)
    followers = FakeFollowers()
    followers.disconnected = {FIRST_PEER, SECOND_PEER}
    environment = Environment(clock=SimulatedClock(), create_disk=SimulatedDisk)  # type: ignore[arg-type]
    # A real listener resolves its address in a thread, and virtual time would jump meanwhile.
    services = build(config, kv, followers, environment, lambda _: AsyncMock())
    start = asyncio.ensure_future(services.start())
    try:
        await asyncio.sleep(0.1)
        assert not start.done()
        yield services
    finally:
        start.cancel()
        await services.drain()
        services.driver.close()


@pytest.mark.loop("virtual")
async def test_rechecks_disk_that_was_full_at_startup() -> None:
    """A node with a full disk cannot catch up, so disk checks must not wait for startup to finish."""
    kv = StallingKv()
    kv.space = SpaceReport(10 * MIB, 1000 * MIB, 100 * MIB, 0, 1000 * MIB)
    async with simulated_services(kv) as services:
        await asyncio.sleep(2)
        assert services.driver.replica.core.disk_pressure is DiskPressure.FULL
        kv.space = SpaceReport(500 * MIB, 1000 * MIB, 100 * MIB, 0, 1000 * MIB)
        await asyncio.sleep(2)
        assert services.driver.replica.core.disk_pressure is DiskPressure.NORMAL


@pytest.mark.loop("virtual")
async def test_closes_port_before_ending_live_reads() -> None:
    """Regression: live readers reconnected at once, and a connection made while the listener closed was reset."""
    async with simulated_services(StallingKv()) as services:
        events: list[str] = []
        frontend = services.frontend
        frontend.drain.side_effect = lambda _: events.append("closed")
        services.app.drain = lambda: events.append("ended")  # type: ignore[method-assign]
        await services.drain()
        assert events[:2] == ["closed", "ended"]


@pytest.mark.loop("virtual")
async def test_drain_is_bounded_by_one_timeout() -> None:
    """Hung requests and hung proposals share one drain timeout; they do not each get their own."""
    async with simulated_services(StallingKv()) as services:
        frontend = services.frontend
        frontend.drain.side_effect = asyncio.sleep  # Use up the whole timeout.
        services.driver._ready_loop._is_idle = lambda: False  # type: ignore[method-assign]
        started_s = asyncio.get_running_loop().time()
        await services.drain()
        assert asyncio.get_running_loop().time() - started_s == pytest.approx(10.0 + MIN_DRAIN_STEP_S)
        frontend.drain.assert_awaited_once_with(pytest.approx(10.0))
