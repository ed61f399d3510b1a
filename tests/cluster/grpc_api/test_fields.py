"""Size limits of request messages and their fields."""

import grpc
import pytest
from google.protobuf.message import Message

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.grpc_api.fields import MAX_FIELD_LENGTH, MAX_ITEMS, decode_request
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1 import subscriptions_pb2 as subscriptions
from tests.cluster.grpc_api.harness import append_request, expect_error, grpc_node, read_responses

LONG = "x" * (MAX_FIELD_LENGTH + 1)


@pytest.mark.parametrize(
    ("message", "error"),
    [
        (pb.ListRequest(prefix=LONG), "prefix: is longer than"),
        (pb.AppendRequest(stream_seq=LONG.encode()), "stream_seq: is longer than"),
        (subscriptions.AckRequest(acks=[subscriptions.StreamAck(offset=LONG)]), "acks.offset: is longer than"),
        (subscriptions.LinkStreamsRequest(paths=[""] * (MAX_ITEMS + 1)), "paths: has more than"),
        (subscriptions.LinkStreamsRequest(paths=["x" * 1024] * 3000), "request: is larger than"),
        (pb.WriteRequestBatch(requests=[pb.WriteRequest()] * (MAX_ITEMS + 1)), "requests: has more than"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_rejects_oversized_field(message: Message, error: str) -> None:
    with pytest.raises(BadRequest, match=error):
        decode_request(type(message), message.SerializeToString())


def test_rejects_millions_of_submessages_before_parsing_them() -> None:
    with pytest.raises(BadRequest, match="request: has more than 50000 fields"):
        decode_request(pb.WriteRequestBatch, b"\x0a\x00" * 8 * MIB)


@pytest.mark.parametrize("unit", [b"\xff", b"\x0b", b"\x0a\xff\xff\xff\x7f"])
@pytest.mark.parametrize("count", [1, MIB])
def test_rejects_malformed_message(unit: bytes, count: int) -> None:
    with pytest.raises(BadRequest, match="is not a valid WriteRequestBatch"):
        decode_request(pb.WriteRequestBatch, unit * count)


def test_accepts_large_payload() -> None:
    batch = pb.WriteRequestBatch(requests=[append_request(1, bytes(4 * MIB))])
    assert decode_request(pb.WriteRequestBatch, batch.SerializeToString()) == batch


async def test_oversized_field_fails_only_its_own_request() -> None:
    async with grpc_node() as node:
        await node.create()
        code, error = await expect_error(node.stub.List(pb.ListRequest(after=LONG)))
        assert (code, error.field) == (grpc.StatusCode.INVALID_ARGUMENT, "after")
        call = node.stub.Write()
        oversized = append_request(1, b"a")
        oversized.traceparent = LONG
        await call.write(pb.WriteRequestBatch(requests=[oversized, append_request(2, b"b")]))
        responses = await read_responses(call, 2)
        assert (responses[1].error.field, responses[2].HasField("append")) == ("traceparent", True)
        call.cancel()


async def test_write_answers_earlier_requests_before_rejecting_a_malformed_batch() -> None:
    async with grpc_node() as node, grpc.aio.insecure_channel(node.target) as channel:
        await node.create()
        write = channel.stream_stream("/durable_streams.v1.Streams/Write", None, pb.WriteResponseBatch.FromString)
        call = write(iter([pb.WriteRequestBatch(requests=[append_request(1, b"a")]).SerializeToString(), b"\xff"]))
        assert (await read_responses(call, 1))[1].HasField("append")
        assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT
