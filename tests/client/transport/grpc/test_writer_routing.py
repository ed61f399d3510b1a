"""The gRPC writer's leader switching and fail-fast behaviour."""

import asyncio

import pytest

from durable_streams_client import errors as e
from durable_streams_client.transport.grpc.routing import FAILURE_COOLDOWN_S, STALE_GRACE_S
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import fake_cluster

pytestmark = pytest.mark.loop("virtual")


async def test_switches_to_leader_after_draining() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"1")
        await settle()
        (old,) = cluster.calls
        cluster.routes.leader = "b"
        second = cluster.send(b"2")
        await settle()
        assert (old.bodies, len(cluster.calls)) == ([b"1"], 1), "nothing may be sent while the old stream drains"
        old.commit(b"1")
        assert not (await first).resent
        await settle()
        assert [call.node for call in cluster.calls] == ["a", "b"], "a planned switch must not back off"
        cluster.calls[1].commit(b"2")
        assert not (await second).resent
        third = cluster.send(b"3")
        await settle()
        cluster.calls[1].commit(b"3")
        await third
        assert cluster.routes.choose(0) == "a", "the old node must not count as failed"


async def test_returns_to_leader_after_its_cooldown() -> None:
    async with fake_cluster() as cluster:
        cluster.routes.leader = "b"
        cluster.routes.mark_failed("b", asyncio.get_running_loop().time())
        for body in (b"1", b"2"):
            sent = cluster.send(body)
            (await cluster.next_call()).commit(body)
            await sent
            await asyncio.sleep(FAILURE_COOLDOWN_S)
        assert [(call.node, call.bodies) for call in cluster.calls] == [("a", [b"1"]), ("b", [b"2"])]


async def test_skips_retry_that_would_time_out() -> None:
    async with fake_cluster() as cluster:
        futures = [cluster.send(body, timeout_s=30) for body in (b"1", b"2")]
        await settle()
        cluster.calls[0].reject(b"1", pb.Error.UNAVAILABLE)  # A fast rejection is retried on another node.
        await asyncio.sleep(15.1)
        cluster.calls[0].reject(b"2", pb.Error.UNAVAILABLE)  # A slow one is not, because the retry could time out.
        with pytest.raises(e.UnavailableError) as raised:
            await futures[1]
        assert not raised.value.maybe_applied
        call = await cluster.next_call()
        assert (call.node, call.bodies) == ("b", [b"1"])
        call.commit(b"1")
        await futures[0]


async def test_leaves_stale_node_without_waiting_for_its_responses() -> None:
    """Regression: the writer waited for a partitioned leader to answer its requests, and sent nothing else."""
    async with fake_cluster() as cluster:
        now = asyncio.get_running_loop().time
        plain = cluster.send(b"p")
        batch = cluster.send(b"1", 1)
        await settle()
        started_s = now()
        cluster.routes.set_stale(["a"], started_s)
        cluster.routes.leader = "c"
        later = cluster.send(b"q")
        call = await cluster.next_call()
        assert (call.node, call.bodies) == ("c", [b"1", b"q"])
        assert now() - started_s == pytest.approx(STALE_GRACE_S, abs=0.01)
        with pytest.raises(e.OutcomeUnknownError, match="a has lost contact with the cluster's leader"):
            await plain
        call.commit(b"1")
        call.commit(b"q")
        await asyncio.gather(batch, later)


async def test_stays_with_node_that_is_stale_only_briefly() -> None:
    async with fake_cluster() as cluster:
        now = asyncio.get_running_loop().time
        plain = cluster.send(b"p")
        await settle()
        cluster.routes.set_stale(["a"], now())
        await asyncio.sleep(STALE_GRACE_S / 2)
        cluster.routes.set_stale([], now())
        await asyncio.sleep(10)
        cluster.calls[0].commit(b"p")
        await plain
