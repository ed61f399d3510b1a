"""A client whose event loop is slow must not treat a healthy node as failed."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from durable_streams_client import errors
from durable_streams_client.transport.grpc.discovery import PROBE_TIMEOUT_S
from durable_streams_client.transport.grpc.turn_timer import CALL_TURNS
from durable_streams_client.transport.grpc.writer import CONNECT_TIMEOUT_S, HeartbeatWriter, Writer
from durable_streams_client.types import RenewLeaseRequest
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import fake_cluster
from tests.client.transport.grpc.test_routing import TARGETS, discovering, make_topology

pytestmark = pytest.mark.loop("virtual")


@asynccontextmanager
async def busy_loop(turn_s):
    """Make each turn of the event loop take this much virtual time."""
    selector = asyncio.get_running_loop().virtual_selector

    async def block():
        while True:
            selector.now_s += turn_s
            await asyncio.sleep(0)

    blocker = asyncio.create_task(block())
    try:
        yield
    finally:
        blocker.cancel()


async def pass_turns(count):
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize("writer_type", [Writer, HeartbeatWriter])
async def test_waits_for_start_of_write_call(writer_type):
    async with fake_cluster() as cluster, busy_loop(1.5):
        cluster.connects = False
        cluster.writer = writer_type(cluster.routes, cluster._stub, tuple, lambda: 0.5)
        append = cluster.send(b"1")
        await pass_turns(8)
        cluster.calls[0].connected.set()
        await pass_turns(3)
        assert [call.bodies for call in cluster.calls] == [[b"1"]]
        cluster.calls[0].commit(b"1")
        await append


async def test_start_of_call_outlasts_heartbeats():
    async with fake_cluster() as cluster, busy_loop(3):
        cluster.connects = False
        cluster.writer = HeartbeatWriter(cluster.routes, cluster._stub, tuple, lambda: 0.5)
        for _ in range(2):
            with pytest.raises(errors.UnavailableError):
                await cluster.writer.send(RenewLeaseRequest("s"), 5)
        assert [call.cancelled for call in cluster.calls] == [False]


async def test_keeps_call_whose_response_is_delivered_after_timeout():
    async with fake_cluster() as cluster:
        late = cluster.send(b"1", timeout_s=6)
        await settle()
        (call,) = cluster.calls
        async with busy_loop(3):
            with pytest.raises(errors.OutcomeUnknownError):
                await late
            call.commit(b"1")
            following = cluster.send(b"2")
            await pass_turns(6)
        assert not call.cancelled
        call.commit(b"2")
        await following


async def test_sends_nothing_more_to_unresponsive_node():
    async with fake_cluster() as cluster:
        with pytest.raises(errors.OutcomeUnknownError):
            await cluster.send(b"1", timeout_s=6)
        cluster.send(b"2").add_done_callback(asyncio.Future.exception)
        await cluster.next_call()
        assert [call.bodies for call in cluster.calls] == [[b"1"], [b"2"]]


async def test_waits_for_status_after_failed_send():
    async def reject_write(_):
        raise asyncio.InvalidStateError

    async with fake_cluster() as cluster:
        cluster.connects = False
        append = cluster.send(b"1", timeout_s=100)
        await settle()
        (call,) = cluster.calls
        call.write = reject_write
        call.connected.set()
        cluster.connects = True
        await settle()
        async with busy_loop(3):
            await pass_turns(6)
            call.end()
        (await cluster.next_call()).commit(b"1")
        assert (await append).next_offset == "1"


@pytest.mark.parametrize(("turn_s", "limit_s"), [(0.01, CONNECT_TIMEOUT_S), (0.1, CONNECT_TIMEOUT_S), (1, CALL_TURNS)])
async def test_leaves_node_that_never_accepts_call(turn_s, limit_s):
    loop = asyncio.get_running_loop()
    async with fake_cluster() as cluster, busy_loop(turn_s):
        cluster.connects = False
        cluster.send(b"1").add_done_callback(asyncio.Future.exception)
        await pass_turns(1)
        started_s = loop.time()
        while not cluster.calls[0].cancelled:
            await pass_turns(1)
        assert limit_s <= loop.time() - started_s <= limit_s + 5 * turn_s


async def test_waits_for_response_to_probe():
    async with discovering("db:1") as world:
        seed = await world.start()
        seed.responses.put_nowait(make_topology("n1", "n2", n2=TARGETS["n2"]))
        await settle()
        async with busy_loop(PROBE_TIMEOUT_S):
            await pass_turns(8)
            world.calls[1].responses.put_nowait(make_topology("n2", "n2", n2=TARGETS["n2"]))
            await pass_turns(2)
        assert world.routes.leader == TARGETS["n2"]
