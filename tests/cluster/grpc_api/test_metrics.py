"""Metrics of gRPC calls."""

import pytest

from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import expect_error, grpc_node
from tests.cluster.http_server.harness import wait_until

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


async def test_counts_calls_by_method_and_status() -> None:
    async with grpc_node() as node:
        await node.create()
        await expect_error(node.stub.Read(pb.ReadRequest(path="elsewhere")))
        await expect_error(node.stub.Read(pb.ReadRequest(path="a//b")))
        follow = node.follow()
        await follow.read()
        follow.cancel()
        counts = node.world.metrics.grpc_calls
        await wait_until(lambda: ("Follow", "CANCELLED") in counts)
        assert counts == {
            ("Create", "OK"): 1,
            ("Read", "NOT_FOUND"): 1,
            ("Read", "INVALID_ARGUMENT"): 1,
            ("Follow", "CANCELLED"): 1,
        }
        latencies = node.world.metrics.grpc_call_seconds
        assert {method: each.count for method, each in latencies.items()} == {"Create": 1, "Read": 2, "Write": 0}
