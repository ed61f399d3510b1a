"""The gRPC writer's leader switching and fail-fast behaviour."""

import asyncio

import pytest

from durable_streams_client import errors as e
from durable_streams_client.transport.grpc.writer import Writer
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import FakeCluster, run_script


def test_switches_to_leader_after_draining() -> None:
    async def script(cluster: FakeCluster) -> None:
        first = cluster.send(b"1")
        await settle()
        (old,) = cluster.calls
        cluster.routes.leader = "b"
        cluster.writer.on_leader_change("b")
        second = cluster.send(b"2")
        await settle()
        assert (old.bodies, len(cluster.calls)) == ([b"1"], 1), "nothing may be sent while the old stream drains"
        old.commit(b"1")
        assert not (await first).resent
        await settle()
        assert [call.node for call in cluster.calls] == ["a", "b"], "a planned switch must not back off"
        cluster.calls[1].commit(b"2")
        assert not (await second).resent
        cluster.writer.on_leader_change("b")
        third = cluster.send(b"3")
        await settle()
        cluster.calls[1].commit(b"3")
        await third
        assert cluster.routes.choose(0) == "a", "the old node must not count as failed"

    run_script(script)


def test_overload_fails_fast_when_retry_is_disabled() -> None:
    async def script(cluster: FakeCluster) -> None:
        cluster.writer = Writer(cluster.routes, cluster._stub, tuple, retry_on_overload=False)  # type: ignore[arg-type]
        future = cluster.send(b"1")
        await settle()
        cluster.calls[0].reject(b"1", pb.Error.OVERLOADED, retry_after_ms=2000)
        with pytest.raises(e.OverloadedError) as raised:
            await future
        assert raised.value.retry_after_s == 2.0

    run_script(script)


def test_skips_retry_that_would_time_out() -> None:
    async def script(cluster: FakeCluster) -> None:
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

    run_script(script)
