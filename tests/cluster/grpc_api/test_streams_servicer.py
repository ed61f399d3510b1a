"""The ``Streams`` service over a real gRPC channel, on a node with a simulated clock."""

import asyncio
from dataclasses import replace
from typing import Any, cast

import grpc
import pytest

from durable_streams_cluster.common.ids import Term
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.grpc_api import sender
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER
from durable_streams_cluster.raft import LeaderChanged
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import (
    LIMITS,
    START,
    append_request,
    expect_error,
    grpc_node,
    read_responses,
    start_request,
)
from tests.cluster.http_server.harness import wait_until

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


async def test_stream_lifecycle() -> None:
    async with grpc_node() as node:
        created = await node.create(ttl_s=60)
        assert (created.existed, created.content_type, created.next_offset, created.ttl_s) == (
            False,
            "text/plain",
            START,
            60,
        )
        assert (await node.create(ttl_s=60)).existed
        first = await node.append(b"one")
        last = await node.append(b"two", close=True)
        assert (first.closed, last.closed, first.HasField("producer_seq")) == (False, True, False)
        page = await node.read()
        assert list(page.bodies) == [b"one", b"two"]
        assert (page.offset, page.next_offset) == (START, last.next_offset)
        assert (page.up_to_date, page.closed, page.lag_bytes) == (True, True, 0)
        small = await node.read(offset="-1", max_bytes=1)
        assert (list(small.bodies), small.next_offset, small.lag_bytes) == ([b"one"], first.next_offset, 3)
        assert (small.up_to_date, small.closed) == (False, False)
        assert list((await node.read(offset=first.next_offset)).bodies) == [b"two"]
        assert list((await node.read(offset="now")).bodies) == []
        head = await node.stub.Head(pb.HeadRequest(path="s"))
        assert (head.next_offset, head.first_offset, head.closed, head.ttl_s) == (last.next_offset, START, True, 60)
        assert not (await node.stub.Delete(pb.DeleteRequest(path="s"))).soft
        code, error = await expect_error(node.read())
        assert (code, error.code) == (grpc.StatusCode.NOT_FOUND, pb.Error.NOT_FOUND)
        assert node.world.metrics.appends == 2


async def test_flattens_json_arrays_and_forks_inherit_data() -> None:
    async with grpc_node() as node:
        await node.create("j", "application/json", body=b"[1, 2]")
        await node.append(b'{"a": 3}', "j", "application/json")
        fork = await node.create("f", None, fork=pb.Fork(source="j", offset=START, sub_offset=1), body=b"[]")
        assert fork.content_type == "application/json"
        await node.append(b"[4,5]", "f", "application/json")
        assert list((await node.read("f")).bodies) == [b"1", b"4,5"]
        full_fork = await node.create("g", None, fork=pb.Fork(source="j"))
        assert list((await node.read("g")).bodies) == [b"1, 2", b'{"a": 3}']
        assert full_fork.next_offset == (await node.read("j")).next_offset
        assert (await node.stub.Delete(pb.DeleteRequest(path="j"))).soft
        assert (await expect_error(node.read("j")))[1].code == pb.Error.DELETED


async def test_lists_streams_by_path() -> None:
    async with grpc_node() as node:
        for path in ("b/2", "a/1", "b/1", "b/3"):
            await node.create(path)
        listed = await node.stub.List(pb.ListRequest(prefix="b/", limit=2))
        assert ([stream.path for stream in listed.streams], listed.next) == (["b/1", "b/2"], "b/2")
        next_page = await node.stub.List(pb.ListRequest(prefix="b/", limit=2, after=listed.next))
        assert ([stream.path for stream in next_page.streams], next_page.next) == (["b/3"], "")
        assert len((await node.stub.List(pb.ListRequest())).streams) == 4


async def test_producer_appends_are_idempotent() -> None:
    async with grpc_node() as node:
        await node.create()
        first = await node.append(b"x", producer=pb.Producer(id="me", epoch=1, seq=0))
        retry = await node.append(b"x", producer=pb.Producer(id="me", epoch=1, seq=0))
        assert (first.duplicate, retry.duplicate) == (False, True)
        assert retry.next_offset == first.next_offset
        assert (retry.producer_epoch, retry.producer_seq) == (1, 0)
        _, gap = await expect_error(node.append(b"x", producer=pb.Producer(id="me", epoch=1, seq=5)))
        assert (gap.code, gap.expected_seq, gap.received_seq) == (pb.Error.SEQUENCE_GAP, 1, 5)
        _, fenced = await expect_error(node.append(b"x", producer=pb.Producer(id="me", epoch=0, seq=0)))
        assert (fenced.code, fenced.epoch) == (pb.Error.PRODUCER_FENCED, 1)
        _, start = await expect_error(node.append(b"x", producer=pb.Producer(id="me", epoch=2, seq=3)))
        assert (start.code, start.expected_seq, start.received_seq) == (pb.Error.SEQUENCE_GAP, 0, 3)


INVALID_REQUESTS = [
    (pb.AppendRequest(path="s", body=b"x"), pb.Error.BAD_REQUEST, "content_type is missing"),
    (pb.AppendRequest(path="s", body=b"x", content_type="text"), pb.Error.BAD_REQUEST, "content_type must be"),
    (pb.AppendRequest(path="s"), pb.Error.BAD_REQUEST, "body must not be empty unless close is set"),
    (pb.AppendRequest(path="s//t"), pb.Error.BAD_REQUEST, "path has an empty segment"),
    (pb.AppendRequest(path="x" * 1025), pb.Error.PATH_TOO_LONG, "path is longer than 1024 bytes"),
    (
        pb.AppendRequest(path="s", body=b"x" * (300 * KIB + 1), content_type="text/plain"),
        pb.Error.TOO_LARGE,
        "body is larger than 307200 bytes",
    ),
    (pb.AppendRequest(path="j", body=b"{", content_type="application/json"), pb.Error.INVALID_JSON, "body is not JSON"),
    (pb.AppendRequest(path="j", body=b"[]", content_type="application/json"), pb.Error.INVALID_JSON, "empty array"),
    (pb.AppendRequest(path="no", body=b"{", content_type="application/json"), pb.Error.NOT_FOUND, "no stream"),
    (
        pb.AppendRequest(path="s", body=b"{", content_type="application/json"),
        pb.Error.CONTENT_TYPE_MISMATCH,
        "the stream holds text/plain",
    ),
    (pb.AppendRequest(path="c", body=b"{", content_type="application/json"), pb.Error.STREAM_CLOSED, "is closed"),
    (pb.AppendRequest(path="s", close=True, stream_seq=b""), pb.Error.BAD_REQUEST, "stream_seq must have 1 to 256"),
    (
        pb.AppendRequest(path="s", close=True, producer=pb.Producer(id="")),
        pb.Error.BAD_REQUEST,
        "producer.id must have 1 to 256 bytes",
    ),
    (
        pb.AppendRequest(path="s", close=True, producer=pb.Producer(id="\u0100")),
        pb.Error.BAD_REQUEST,
        "producer.id must contain only Latin-1",
    ),
    (
        pb.AppendRequest(path="s", close=True, producer=pb.Producer(id="a", seq=2**53)),
        pb.Error.BAD_REQUEST,
        "producer.seq must be an integer",
    ),
    (
        pb.AppendRequest(path="s", close=True, producer=pb.Producer(id="a"), if_match=f"{1:016d}_{9:016d}"),
        pb.Error.OFFSET_MISMATCH,
        f"does not match the tail offset {START}",
    ),
    (pb.AppendRequest(path="s", close=True, if_match="7"), pb.Error.BAD_REQUEST, "if_match must be an offset"),
    (
        pb.AppendRequest(path="s", close=True, if_match=f"{1:016d}_{9:016d}"),
        pb.Error.OFFSET_MISMATCH,
        f"does not match the tail offset {START}",
    ),
    (
        pb.CreateRequest(path="t", ttl_s=1, expires_at_ms=1),
        pb.Error.BAD_REQUEST,
        "ttl_s and expires_at_ms are mutually exclusive",
    ),
    (pb.CreateRequest(path="t", ttl_s=2**40), pb.Error.BAD_REQUEST, "ttl_s must be an integer from 0 to 315360000"),
    (pb.CreateRequest(path="t", expires_at_ms=2**60), pb.Error.BAD_REQUEST, "expires_at_ms must be within the years"),
    (pb.CreateRequest(path="s", content_type="text/html"), pb.Error.CONFIG_MISMATCH, "with a different Content-Type"),
    (pb.CreateRequest(path="t", fork=pb.Fork(source="no")), pb.Error.SOURCE_NOT_FOUND, "no stream at fork.source"),
    (pb.CreateRequest(path="t", fork=pb.Fork(source="s", offset="7")), pb.Error.BAD_REQUEST, "fork.offset must be"),
    (pb.CreateRequest(path="t", fork=pb.Fork(source="")), pb.Error.BAD_REQUEST, "fork.source is empty"),
    (pb.ReadRequest(path="s", offset="7"), pb.Error.BAD_REQUEST, "offset must be -1, now, or an offset"),
    (pb.ReadRequest(path="s", offset=f"{9:016d}_{9:016d}"), pb.Error.OFFSET_GONE, "read from -1"),
    (pb.ReadRequest(path="no"), pb.Error.NOT_FOUND, "may have expired"),
    (pb.ListRequest(limit=1001), pb.Error.BAD_REQUEST, "limit must be a number from 1 to 1000"),
    (pb.ListRequest(prefix="\0"), pb.Error.BAD_REQUEST, "prefix must not contain control characters"),
    (pb.HeadRequest(path="no"), pb.Error.NOT_FOUND, "no stream at this path"),
]


@pytest.mark.parametrize(
    ("request_", "code", "expected"), INVALID_REQUESTS, ids=[str(number) for number in range(len(INVALID_REQUESTS))]
)
async def test_rejects_invalid_request_with_specific_error(request_: Any, code: int, expected: str) -> None:
    async with grpc_node() as node:
        await node.create()
        await node.create("j", "application/json")
        await node.create("c", "application/json", closed=True)
        method = getattr(node.stub, type(request_).__name__.removesuffix("Request"))
        call = method(request_)
        status, error = await expect_error(call)
        assert error.code == code, error
        assert expected in error.message
        assert not error.retryable
        assert status not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNKNOWN)
        if isinstance(request_, pb.AppendRequest):
            assert list((await node.read()).bodies) == []
            write_call = node.stub.Write(
                iter([pb.WriteRequestBatch(requests=[pb.WriteRequest(request_id=7, append=request_)])])
            )
            (response,) = (await write_call.read()).responses
            assert (response.request_id, response.error) == (7, error)


async def test_unavailable_before_joining_cluster() -> None:
    async with grpc_node(joined=False) as node:
        with pytest.raises(grpc.aio.AioRpcError, match="has not joined a cluster yet"):
            await node.stub.WatchTopology(pb.TopologyRequest()).read()
        code, error = await expect_error(node.create())
        assert (code, error.code) == (grpc.StatusCode.UNAVAILABLE, pb.Error.UNAVAILABLE)
        assert (error.retryable, error.maybe_applied) == (True, False)
        assert "has not joined a cluster yet" in error.message


# --- Follow.


async def read_pages(call: Any, count: int) -> list[tuple[list[bytes], bool, bool]]:
    pages: list[pb.Page] = []
    while len(pages) < count:
        pages += [response.page for response in (await call.read()).responses]
    return [(list(page.bodies), page.up_to_date, page.closed) for page in pages]


async def test_follow_sends_existing_then_new_appends() -> None:
    async with grpc_node() as node:
        await node.create()
        await node.append(b"1")
        await node.append(b"2")
        call = node.follow(start_request(max_bytes=1))
        assert await read_pages(call, 2) == [([b"1"], False, False), ([b"2"], True, False)]
        await node.append(b"3")
        assert await read_pages(call, 1) == [([b"3"], True, False)]
        assert node.world.metrics.live_readers["follow"] == 1
        await node.append(b"", close=True)
        assert await read_pages(call, 1) == [([], True, True)]
        assert await call.read() is grpc.aio.EOF
        assert await call.code() is grpc.StatusCode.OK
        assert node.world.metrics.live_readers["follow"] == 0


async def test_follow_from_now_reports_tail_offset() -> None:
    async with grpc_node() as node:
        await node.create()
        before = await node.append(b"1")
        call = node.follow(start_request(offset="now"))
        page = (await call.read()).responses[0].page
        assert (list(page.bodies), page.up_to_date, page.next_offset) == ([], True, before.next_offset)
        await node.append(b"2")
        assert await read_pages(call, 1) == [([b"2"], True, False)]


async def test_follow_fails_if_stream_is_deleted_and_recreated() -> None:
    async with grpc_node() as node:
        await node.create()
        call = node.follow()
        await read_pages(call, 1)
        await asyncio.gather(node.stub.Delete(pb.DeleteRequest(path="s")), node.create())
        assert (await call.read()).responses[0].error.code == pb.Error.NOT_FOUND


async def test_drain_ends_follow_and_write_calls_without_losing_data() -> None:
    async with grpc_node() as node:
        await node.create()
        call = node.follow()
        await read_pages(call, 1)
        writes = node.stub.Write()
        await writes.write(pb.WriteRequestBatch(requests=[append_request(1, b"1")]))
        await writes.read()
        assert await read_pages(call, 1) == [([b"1"], True, False)]
        node.handlers.drain()
        assert (await expect_error(call.read()))[1].code == pb.Error.UNAVAILABLE
        assert (await writes.read()).draining
        # Sent before the client saw the notice.
        await writes.write(pb.WriteRequestBatch(requests=[append_request(2, b"2")]))
        assert [response.request_id for response in (await writes.read()).responses] == [2]
        await writes.done_writing()
        assert await writes.read() is grpc.aio.EOF
        late = node.follow()
        first, last = (await late.read()).responses
        assert (list(first.page.bodies), last.error.code) == ([b"1", b"2"], pb.Error.UNAVAILABLE)
        assert (await expect_error(node.stub.Write().read()))[1].code == pb.Error.UNAVAILABLE


async def test_ends_call_of_stalled_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "transfer_time_s", lambda _: 0)
    limits = replace(LIMITS, max_unsent_bytes=400 * KIB, write_timeout_s=0.5)
    async with grpc_node(limits) as node:
        budget = node.world.app.budget
        await node.create()
        for _ in range(40):
            await node.append(b"x" * 250 * KIB)
        stalled = [node.follow(start_request(window_bytes=100 * MIB)) for _ in range(3)]
        await wait_until(lambda: budget.unsent_bytes > 0)
        await wait_until(lambda: node.world.metrics.live_readers["follow"] == 0)
        for call in stalled:
            result = await read_until_error(call)
            assert result.code in (pb.Error.UNAVAILABLE, pb.Error.OVERLOADED)
            assert result.retryable
        await wait_until(lambda: budget.unsent_bytes == 0)
        assert list((await node.read(max_bytes=1)).bodies) == [b"x" * 250 * KIB]


async def read_until_error(call: Any) -> pb.Error:
    try:
        while not (last := (await call.read()).responses[-1]).HasField("error"):
            pass
    except grpc.aio.AioRpcError as error:
        return pb.Error.FromString(dict(error.trailing_metadata() or ())[ERROR_TRAILER])  # type: ignore[arg-type]
    return cast("pb.Error", last.error)


@pytest.mark.slow
async def test_reads_page_whose_message_exceeds_its_payload_limit() -> None:
    limits = replace(Limits(), max_append_bytes=MIB)
    async with grpc_node(limits) as node:
        await node.create()
        call = node.stub.Write()
        for batch in range(110):
            await call.write(
                pb.WriteRequestBatch(requests=[append_request(500 * batch + index, b"x" * 20) for index in range(500)])
            )
        await read_responses(call, 55_000)
        assert (await node.read()).ByteSize() > MIB


async def test_watch_topology_sends_changes_until_drain() -> None:
    async with grpc_node() as node:
        group = node.world.driver.replica
        node_name = group.core.membership.nodes[0]
        call = node.stub.WatchTopology(pb.TopologyRequest())
        topology = await call.read()
        assert (topology.cluster, topology.node, topology.leader) == ("c-1", node_name, node_name)
        assert [(member.name, member.target) for member in topology.nodes] == [(node_name, node.target)]
        # An unchanged topology is not sent again. A change is sent immediately.
        for listener in node.world.driver._ready_loop._listeners:
            listener(LeaderChanged(None, Term(9)))
        node.handlers._joined.topology._client_address = "10.0.0.1:2"
        for listener in node.world.driver._ready_loop._listeners:
            listener(LeaderChanged(None, Term(9)))
        assert [member.target for member in (await call.read()).nodes] == ["10.0.0.1:2"]
        node.handlers.drain()
        with pytest.raises(grpc.aio.AioRpcError, match="retry on another node"):
            await call.read()


async def test_follows_over_a_thousand_reads_on_one_call() -> None:
    async with grpc_node() as node:
        await node.create()
        call = node.follow(*(start_request(read_id, offset="now") for read_id in range(1_200)))
        assert await read_pages(call, 1_200) == [([], True, False)] * 1_200
        await node.append(body=b"x", path="s")
        assert await read_pages(call, 1_200) == [([b"x"], True, False)] * 1_200
