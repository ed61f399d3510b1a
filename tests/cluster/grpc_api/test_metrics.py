"""Metrics of gRPC calls."""

from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import START, error_of, served
from tests.cluster.http_server.harness import until
from tests.cluster.transport.harness import run


def test_calls_are_counted_by_how_they_ended() -> None:
    async def scenario() -> None:
        async with served() as it:
            await it.create()
            await error_of(it.stub.Read(pb.ReadRequest(path="elsewhere")))
            await error_of(it.stub.Read(pb.ReadRequest(path="a//b")))
            follow = it.stub.Follow(pb.FollowRequest(path="s", offset=START))
            await follow.read()
            follow.cancel()
            counted = it.world.metrics.grpc_calls
            await until(lambda: ("Follow", "CANCELLED") in counted)
            assert counted == {
                ("Create", "OK"): 1,
                ("Read", "NOT_FOUND"): 1,
                ("Read", "INVALID_ARGUMENT"): 1,
                ("Follow", "CANCELLED"): 1,
            }

    run(scenario())
