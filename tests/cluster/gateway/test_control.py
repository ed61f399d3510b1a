"""A gateway's control link, in virtual time: retries, the choice of a node, broadcasts and limits."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.api.shards import CallServer, Method
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL, Principal
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded, ShuttingDown, Unavailable
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.gateway.control import MAX_ATTEMPTS, ControlClient
from durable_streams_cluster.grpc_api.control_link import MAX_OPEN_BYTES, MAX_REQUEST_BYTES, ControlHandlers
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.broadcast_relay import GATEWAY_QUEUE_BYTES, LISTEN, PUBLISH, GatewayBroadcasts
from durable_streams_cluster.routing.calls import NoStreams
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.messages import ShardStatus, encode
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.broadcast import Broadcaster
from tests.support.link import MemoryChannel, memory_pipe

pytestmark = pytest.mark.loop("virtual")

WORK = Method("test.work", bytes, bool)


class Participant:
    """The broadcaster of a process, and the payloads that its features have received."""

    def __init__(self) -> None:
        self.broadcaster = Broadcaster(None)
        self.received = list[bytes]()
        self.broadcaster.subscribe(self, lambda _topic, payload: self.received.append(payload))

    def publish(self, payload: bytes) -> None:
        self.broadcaster.publish(self, "topic", payload)


class Cluster(Participant):
    """The nodes ``a`` and ``b``, which share one broadcaster."""

    def __init__(self) -> None:
        super().__init__()
        self.knows_leader = {"a": True, "b": True}
        self.errors: list[Exception] = []
        """The errors of the next calls of ``WORK``."""
        self.attempts = 0
        self.servers = {name: self._new_server(name) for name in self.knows_leader}

    def new_handlers(self) -> ControlHandlers:
        return ControlHandlers([self._register], UNRESTRICTED_PRINCIPAL, LimitRegistry())

    @asynccontextmanager
    async def gateway(self) -> AsyncIterator[tuple[ControlClient, Participant]]:
        client = ControlClient(lambda: ["a", "b"], self._dial, Limits(), Metrics())
        gateway = Participant()
        exchange = asyncio.create_task(client.exchange_broadcasts(gateway.broadcaster))
        await asyncio.sleep(1)
        yield client, gateway
        exchange.cancel()
        await client.aclose()

    def _new_server(self, name: str) -> LinkServer:
        return LinkServer(
            lambda _: ShardStatus(self.knows_leader[name], "", 0), Limits(), ResponseBudget(Limits()), Metrics()
        )

    def _register(self, calls: CallServer, _: Principal) -> None:
        GatewayBroadcasts(self.broadcaster, calls)
        calls.serve(WORK, self._work)

    async def _work(self, _: bytes) -> bool:
        self.attempts += 1
        await asyncio.sleep(1)
        if self.errors:
            raise self.errors.pop(0)
        return True

    async def _dial(self, address: str) -> MemoryChannel:
        client_end, server_end = memory_pipe()
        self.servers[address].accept(server_end, cast("StreamService", NoStreams()), self.new_handlers())
        return client_end


async def test_every_other_participant_receives_a_broadcast_once() -> None:
    cluster = Cluster()
    async with cluster.gateway() as (_, one), cluster.gateway() as (_, other):
        one.publish(b"1")
        one.publish(b"2")
        await asyncio.sleep(1)
        cluster.publish(b"3")
        await asyncio.sleep(1)
        assert (cluster.received, one.received, other.received) == ([b"1", b"2"], [b"3"], [b"1", b"2", b"3"])
    await asyncio.sleep(1)
    assert list(cluster.broadcaster._subscribers) == [cluster]


async def test_moves_its_broadcasts_to_a_node_that_knows_a_leader() -> None:
    cluster = Cluster()
    async with cluster.gateway() as (_, gateway):
        cluster.knows_leader["a"] = False
        await asyncio.sleep(2)
        assert [len(server.links) for server in cluster.servers.values()] == [0, 1]
        gateway.publish(b"1")
        cluster.publish(b"2")
        await asyncio.sleep(1)
        assert (cluster.received, gateway.received) == ([b"1"], [b"2"])


async def test_drops_broadcasts_beyond_the_queue_in_both_directions() -> None:
    cluster = Cluster()
    async with cluster.gateway() as (_, gateway):
        for _ in range(20):
            gateway.publish(bytes(GATEWAY_QUEUE_BYTES // 10))
            cluster.publish(bytes(GATEWAY_QUEUE_BYTES // 10))
        await asyncio.sleep(1)
        assert (len(cluster.received), len(gateway.received)) == (10, 10)


@pytest.mark.parametrize("may_repeat", [False, True])
async def test_repeats_a_call_on_a_lost_link_only_if_allowed(may_repeat: bool) -> None:
    cluster = Cluster()
    async with cluster.gateway() as (client, _):
        call = asyncio.ensure_future(client.call(WORK, b"", timeout_s=10, may_repeat=may_repeat))
        await asyncio.sleep(0.5)
        next(iter(cluster.servers["a"].links)).close("crashed")
        await asyncio.wait([call])
        assert (type(call.exception()), cluster.attempts) == ((type(None), 2) if may_repeat else (OutcomeUnknown, 1))


async def test_repeats_any_call_that_a_stopping_node_has_rejected() -> None:
    cluster = Cluster()
    async with cluster.gateway() as (client, _):
        cluster.errors = [ShuttingDown("stopping")]
        assert await client.call(WORK, b"", timeout_s=10)


async def test_outcome_stays_unknown_if_the_repeated_call_fails() -> None:
    cluster = Cluster()
    async with cluster.gateway() as (client, _):
        cluster.errors = [OutcomeUnknown("lost"), Unavailable("nothing was stored")]
        with pytest.raises(OutcomeUnknown):
            await client.call(WORK, b"", timeout_s=10, may_repeat=True)
        cluster.errors = [OutcomeUnknown("lost")] * MAX_ATTEMPTS
        with pytest.raises(Unavailable):
            await client.query(WORK, b"", timeout_s=10)


async def test_stopped_link_rejects_new_calls_and_finishes_open_ones() -> None:
    handlers = Cluster().new_handlers()
    idle = asyncio.Event()
    call = asyncio.ensure_future(handlers.handle_call(WORK.name, encode(b"")))
    await asyncio.sleep(0.5)
    handlers.stop(idle.set)
    with pytest.raises(ShuttingDown):
        await handlers.handle_call(WORK.name, encode(b""))
    with pytest.raises(ShuttingDown):
        handlers.handle_stream(LISTEN.name, encode(True))
    assert not idle.is_set()
    assert (await call, idle.is_set()) == (encode(True), True)


async def test_bounds_the_requests_of_a_gateway() -> None:
    cluster = Cluster()
    async with cluster.gateway() as (client, _):
        with pytest.raises(BadRequest, match="is larger than"):
            await client.call(WORK, bytes(MAX_REQUEST_BYTES), timeout_s=10)
        with pytest.raises(BadRequest, match="more messages"):
            await client.call(PUBLISH, [("", b"")] * (100 * KIB), timeout_s=10)
        with pytest.raises(BadRequest, match="already open"):
            await anext(client._client.stream(LISTEN, True))
    handlers = cluster.new_handlers()
    count = MAX_OPEN_BYTES // MIB
    calls = [handlers.handle_call(WORK.name, encode(bytes(MIB))) for _ in range(count)]
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(result) for result in results] == [bytes] * (count - 1) + [Overloaded]
