"""Tests for the services of a node that has joined a cluster but has no leader or no quorum."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import httpx
import pytest

from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.driver import driver as driver_module
from durable_streams_cluster.http_server.server import HttpServer
from durable_streams_cluster.membership.join import JoinResult
from durable_streams_cluster.raft import Member, Room
from durable_streams_cluster.raft.messages import Heartbeat
from durable_streams_cluster.replica.messages import Addressed, Forward
from durable_streams_cluster.server.readiness import Readiness
from durable_streams_cluster.server.services import MIN_DRAIN_STEP_S, NodeServices, Peering
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import Kv, Space
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.broadcast import Broadcaster
from durable_streams_cluster.transport.interface import Nowhere, Transport
from durable_streams_cluster.transport.send_queue import Kind
from tests.cluster.grpc_api.harness import unjoined_handlers
from tests.support.fake_followers import NEXT, OTHER, Followers
from tests.support.http_stack import http_server
from tests.support.virtual_time_node import SimulatedClock, SimulatedDisk, StallingKv, simulate

N1 = NodeId("n1")
N2 = NodeId("n2")
TEXT = {"content-type": "text/plain"}
STORED = StoredIdentity(N1, 1, "c-1", (Member(N1, 1), Member(N2, 2), Member(NodeId("n3"), 3)), begun=True)


class Played:
    """A transport whose peers accept every payload and never reply."""

    def __init__(self) -> None:
        self.forwarded = asyncio.Event()

    def send(self, to: NodeId, payload: bytes, kind: Kind) -> bool:
        if any(isinstance(message, Forward) for message in codec.unpack(payload).messages):
            self.forwarded.set()
        return True


def build(
    config: Config, kv: Kv, transport: Transport, clock: Any, create_frontend: Callable[..., Any]
) -> NodeServices:
    endpoint = Mock(transport=MagicMock(send=transport.send), persist=AsyncMock())
    return NodeServices(
        config=config,
        kv=kv,
        stored=STORED,
        authenticator=None,
        peering=Peering(endpoint, JoinResult(stored=STORED, address="n1:1", members={}, seeds=())),
        broadcaster=Broadcaster(None),
        grpc_handlers=unjoined_handlers(),
        client_address="",
        create_frontend=create_frontend,
        streams_url=str,
        readiness=Readiness({}),
        clock=clock,
        metrics=Metrics(),
        on_fatal=lambda _: None,
    )


def one_of_three(transport: Transport, **limits: float) -> tuple[NodeServices, HttpServer]:
    """Build the services of n1 in a three-node cluster whose other members are down."""
    config = Config.load({}, {}, None)
    config = replace(config, limits=replace(config.limits, **limits))
    serving = build(
        config, MemoryKv(), transport, SystemClock(), lambda app: http_server(app, "127.0.0.1", 0, config.limits)
    )
    return serving, serving.frontend


async def listening(serving: NodeServices, http: HttpServer) -> tuple[asyncio.Task[None], str]:
    """Start the services. Once HTTP is listening, return the start task and the URL of a stream."""
    listen, listens = http.start, asyncio.Event()

    async def noting() -> None:
        await listen()
        listens.set()

    http.start = noting  # type: ignore[method-assign]
    starting = asyncio.create_task(serving.start())
    await listens.wait()
    return starting, f"http://127.0.0.1:{http.port}/v1/stream/s"


async def following(serving: NodeServices, http: HttpServer) -> tuple[asyncio.Task[None], str]:
    """Do the same as ``listening``, then deliver a heartbeat that makes n2 the leader."""
    begun = await listening(serving, http)
    ((_, _, payload),) = codec.pack([Addressed(N1, Heartbeat(Term(1), Index(0), 0))])
    serving.driver.deliver(N2, 2, payload)
    return begun


def test_who_asks_before_there_was_ever_a_leader_is_answered() -> None:
    """Regression: a member that started while its peers were down never timed out any request."""

    async def main() -> None:
        serving, http = one_of_three(Nowhere(), proposal_timeout_s=0.1)
        starting, stream = await listening(serving, http)
        async with httpx.AsyncClient(timeout=20) as client:
            for answer in await asyncio.gather(
                client.get(stream),
                client.get(stream, params={"offset": "now", "live": "sse"}),
                client.put(stream, headers=TEXT),
            ):
                assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")
                assert "timed out waiting for the leader" in answer.json()["error"]["message"]
        assert not starting.done(), "startup must wait for a leader"
        starting.cancel()
        await serving.drain()
        assert serving.driver.close()

    asyncio.run(main())


def test_one_that_was_removed_ends_before_what_it_gave_to_a_leader_is_known() -> None:
    """The client must get ``outcome_unknown``, not a closed connection or a claim that nothing was stored."""

    async def main() -> None:
        others = Played()
        serving, http = one_of_three(others, proposal_timeout_s=600)
        driver = serving.driver
        starting, stream = await following(serving, http)
        async with httpx.AsyncClient(timeout=60) as client:
            writing = asyncio.create_task(client.put(stream, headers=TEXT))
            await others.forwarded.wait()
            driver.mark_removed("n3")
            assert (await client.get(stream)).status_code == 503
            assert not writing.done()
            starting.cancel()
            await serving.drain()
            answer = await writing
            assert (answer.status_code, answer.json()["error"]["code"]) == (504, "outcome_unknown")
        assert driver.close()

    asyncio.run(main())


def test_who_waits_for_a_majority_is_told_before_the_end() -> None:
    """A closed connection would make clients resend writes that may already be stored."""

    async def main() -> None:
        others = Played()
        serving, http = one_of_three(others, proposal_timeout_s=600, drain_timeout_s=3)
        driver = serving.driver
        starting, stream = await following(serving, http)
        async with httpx.AsyncClient(timeout=60) as client:
            writing = asyncio.create_task(client.post(stream, headers=TEXT, content=b"x"))
            await others.forwarded.wait()
            reading = asyncio.create_task(client.get(stream))
            # Wait for the write, the read, and the read barrier of the startup.
            while driver.replica.pending < 3:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            starting.cancel()
            await serving.drain()
            answer = await writing
            assert (answer.status_code, answer.json()["error"]["code"]) == (409, "outcome_unknown")
            assert (await reading).status_code == 503
        assert driver.close()

    asyncio.run(main())


@asynccontextmanager
async def simulated(kv: StallingKv) -> AsyncIterator[NodeServices]:
    """Run n1 of a three-node cluster in simulated time, with the other members down."""
    config = Config.load({}, {}, None)
    away = Followers()
    away.gone = {NEXT, OTHER}
    kept, driver_module.Disk = driver_module.Disk, SimulatedDisk  # type: ignore[misc, assignment]
    try:
        # A real listener resolves its address in a thread, and virtual time would jump meanwhile.
        serving = build(config, kv, away, SimulatedClock(), lambda _: AsyncMock())
    finally:
        driver_module.Disk = kept  # type: ignore[misc]
    start = asyncio.ensure_future(serving.start())
    try:
        await asyncio.sleep(0.1)
        assert not start.done()
        yield serving
    finally:
        start.cancel()
        await serving.drain()
        serving.driver.close()


def test_a_disk_that_was_full_at_the_start_is_looked_at_again() -> None:
    """A node with a full disk cannot catch up, so disk checks must not wait for startup to finish."""

    async def main() -> None:
        kv = StallingKv()
        kv.space = Space(10 * MIB, 1000 * MIB, 100 * MIB, 0, 1000 * MIB)
        async with simulated(kv) as serving:
            await asyncio.sleep(2)
            assert serving.driver.replica.core.room is Room.NONE
            kv.space = Space(500 * MIB, 1000 * MIB, 100 * MIB, 0, 1000 * MIB)
            await asyncio.sleep(2)
            assert serving.driver.replica.core.room is Room.PLENTY

    simulate(main)


def test_the_port_is_closed_before_live_reads_end() -> None:
    """Regression: live readers reconnected at once, and a connection made while the listener closed was reset."""

    async def main() -> None:
        async with simulated(StallingKv()) as serving:
            happened: list[str] = []
            front = serving.frontend
            front.drain.side_effect = lambda _: happened.append("closed")
            serving.app.drain = lambda: happened.append("ended")  # type: ignore[method-assign]
            await serving.drain()
            assert happened[:2] == ["closed", "ended"]

    simulate(main)


def test_an_end_takes_no_longer_than_it_may() -> None:
    """Hung requests and hung proposals share one drain timeout; they do not each get their own."""

    async def main() -> None:
        async with simulated(StallingKv()) as serving:
            front = serving.frontend
            front.drain.side_effect = asyncio.sleep  # Use up the whole timeout.
            serving.driver._ready_loop._is_idle = lambda: False  # type: ignore[method-assign]
            begun = asyncio.get_running_loop().time()
            await serving.drain()
            assert asyncio.get_running_loop().time() - begun == pytest.approx(10.0 + MIN_DRAIN_STEP_S)
            front.drain.assert_awaited_once_with(pytest.approx(10.0))

    simulate(main)
