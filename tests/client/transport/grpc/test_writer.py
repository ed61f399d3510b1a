"""The gRPC writer: batching, and which requests are resent, in which order, when a stream breaks."""

import asyncio

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata

from durable_streams_client import errors as e
from durable_streams_client.transport.grpc.transport import create_metadata_provider
from durable_streams_client.transport.grpc.writer import CONNECT_TIMEOUT_S, MAX_BATCH_BYTES, HeartbeatWriter, Writer
from durable_streams_client.types import AppendResult, CreateRequest, DeleteRequest, RenewLeaseRequest
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import fake_cluster

pytestmark = pytest.mark.loop("virtual")


async def test_batches_writes_and_accepts_responses_in_any_order() -> None:
    async with fake_cluster() as cluster:
        futures = [cluster.send(body) for body in (b"1", b"2", b"3")]
        await settle()
        (call,) = cluster.calls
        assert (call.bodies, call.messages) == ([b"1", b"2", b"3"], 1)
        for body in (b"3", b"1"):
            call.commit(body)
        call.reject(b"2", pb.Error.STREAM_CLOSED, offset="7")
        assert [(await future).next_offset for future in (futures[0], futures[2])] == ["1", "3"]
        with pytest.raises(e.StreamClosedError) as closed:
            await futures[1]
        assert closed.value.offset == "7"
        creation = cluster.writer.send(CreateRequest("t"), 30)
        deletion = cluster.writer.send(DeleteRequest("t"), 30)
        await settle()
        create, delete = call.requests[-2:]
        replies = [
            pb.WriteResponse(request_id=create.request_id, create=pb.CreateResponse(content_type="x/y", ttl_s=7)),
            pb.WriteResponse(request_id=delete.request_id, delete=pb.DeleteResponse(soft=True)),
        ]
        call._responses.put_nowait(pb.WriteResponseBatch(responses=replies))
        assert ((await creation).content_type, creation.result().ttl_s, await deletion) == ("x/y", 7, True)


@pytest.mark.parametrize("has_long_lease", [True, False])
@pytest.mark.parametrize("connects", [True, False])
async def test_heartbeats_leave_silent_node_after_one_timeout(connects: bool, has_long_lease: bool) -> None:
    async with fake_cluster() as cluster:
        cluster.connects = connects
        cluster.writer = HeartbeatWriter(cluster.routes, cluster._stub, tuple, lambda: 0.5)
        if has_long_lease:
            cluster.writer.send(RenewLeaseRequest("job"), 5).add_done_callback(asyncio.Future.exception)
            await settle()
        for node in "abc":
            heartbeat = cluster.writer.send(RenewLeaseRequest("s"), 1)
            await asyncio.sleep(0.5)
            assert cluster.calls[-1].node == node
            with pytest.raises(e.DurableStreamError, match="no response within 1 s"):
                await heartbeat
            await asyncio.sleep(0.2)


async def test_sends_large_append_in_own_message() -> None:
    async with fake_cluster() as cluster:
        futures = [cluster.send(body) for body in (b"1", b"x" * MAX_BATCH_BYTES, b"2", b"3")]
        await settle()
        assert cluster.calls[0].messages == 3
        assert len(cluster.calls[0].requests) == len(futures)


async def test_rejects_oversized_append_locally() -> None:
    async with fake_cluster() as cluster:
        futures = [cluster.send(body) for body in (b"1", b"x" * (MAX_BATCH_BYTES + 2), b"2")]
        await settle()
        assert cluster.calls[0].bodies == [b"1", b"2"]
        with pytest.raises(e.TooLargeError, match=f"body is larger than {MAX_BATCH_BYTES + 1} bytes"):
            await futures[1]


async def test_broken_stream_resends_batches_and_fails_plain_appends() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"1", 1)
        plain = cluster.send(b"p")
        second = cluster.send(b"2", 2)
        await settle()
        cluster.calls[0].reset()
        await settle()
        third = cluster.send(b"3", 3)
        late = cluster.send(b"q")
        with pytest.raises(e.OutcomeUnknownError, match="the connection broke: a: reset; the request may or may not"):
            await plain
        call = await cluster.next_call()
        assert (call.node, call.bodies) == ("b", [b"1", b"2", b"3", b"q"])
        assert cluster.calls[0].cancelled
        for body in (b"1", b"2", b"3", b"q"):
            call.commit(body)
        for future in (first, second, third, late):
            await future


async def test_marks_resent_batch() -> None:
    async with fake_cluster() as cluster:
        resent = cluster.send(b"1", 1)
        other = cluster.send(b"2", 2)
        await settle()
        cluster.calls[0].commit(b"2", duplicate=True)
        assert await other == AppendResult("2", duplicate=True)
        cluster.calls[0].reset()
        call = await cluster.next_call()
        call.commit(b"1", duplicate=True)
        assert await resent == AppendResult("1", duplicate=True, resent=True)
        fenced = cluster.send(b"3", 0)
        await settle()
        call.reset()
        (await cluster.next_call()).reject(b"3", pb.Error.PRODUCER_FENCED, epoch=7)
        with pytest.raises(e.OutcomeUnknownError, match=r"an earlier attempt may have taken effect.*producer_fenced"):
            await fenced


async def test_first_batch_is_retried_once_if_stream_is_newer_than_known() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"0", 0)
        second = cluster.send(b"1", 1)
        await settle()
        (call,) = cluster.calls
        assert call.bodies == [b"0"], "the second batch would overtake a retry of the first"
        for call.last_stream_id in (7, 8):
            call.reject(b"0", pb.Error.NOT_FOUND)
            await settle()
        with pytest.raises(e.StreamNotFoundError):
            await first
        assert [(sent.append.body, sent.append.max_stream_id) for sent in call.requests] == [
            (b"0", 0),
            (b"0", 7),
            (b"1", 0),
        ]
        call.commit(b"1")
        await second


async def test_first_batch_is_pinned_to_the_last_stream_id_of_its_own_shard() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"0", 0)
        await settle()
        (call,) = cluster.calls
        call.last_stream_ids = [2560, 2561, 2562, 2563]
        call.last_stream_ids[SlotMap.even(4).shard_of("s")] = 7
        call.reject(b"0", pb.Error.NOT_FOUND)
        await settle()
        assert [sent.append.max_stream_id for sent in call.requests] == [0, 7]
        call.commit(b"0")
        await first


async def test_retried_first_batch_keeps_stream_id_on_lagging_node() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"0", 0)
        await settle()
        (call,) = cluster.calls
        call.last_stream_id = 7
        call.drain()
        call.reject(b"0", pb.Error.NOT_FOUND)
        lagging = await cluster.next_call()
        assert [sent.append.max_stream_id for sent in lagging.requests] == [7]
        lagging.commit(b"0")
        await first


async def test_held_first_batches_are_sent_together() -> None:
    async with fake_cluster() as cluster:
        futures = [cluster.send(body, 0) for body in (b"a", b"b", b"c")]
        await settle()
        (call,) = cluster.calls
        call.commit(b"a")
        await settle()
        assert call.bodies == [b"a", b"b", b"c"]
        call.commit(b"b")
        call.commit(b"c")
        await asyncio.gather(*futures)


async def test_drains_unavailable_node_before_failover() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"1")
        second = cluster.send(b"2")
        await settle()
        (call,) = cluster.calls
        call.reject(b"1", pb.Error.UNAVAILABLE, retryable=True)
        await settle()
        third = cluster.send(b"3")
        await settle()
        assert (call.bodies, call.cancelled) == ([b"1", b"2"], False)
        call.commit(b"2")
        await second
        next_call = await cluster.next_call()
        await asyncio.sleep(1)  # The first request is resent after a backoff.
        assert (next_call.node, next_call.bodies) == ("b", [b"1", b"3"])
        for body in (b"1", b"3"):
            next_call.commit(body)
        await asyncio.gather(first, third)


async def test_unknown_outcome_retries_only_producer_batches() -> None:
    async with fake_cluster() as cluster:
        plain = cluster.send(b"p")
        batch = cluster.send(b"1", 0)
        await settle()
        (call,) = cluster.calls
        for body in (b"p", b"1"):
            call.reject(body, pb.Error.OUTCOME_UNKNOWN, maybe_applied=True)
        with pytest.raises(e.OutcomeUnknownError):
            await plain
        await asyncio.sleep(1)
        assert call.bodies == [b"p", b"1", b"1"]
        call.commit(b"1", duplicate=True)
        assert (await batch).resent


async def test_timeout_error_depends_on_whether_request_was_sent() -> None:
    async with fake_cluster() as cluster:
        sent = cluster.send(b"1", 0, timeout_s=1)
        await settle()
        cluster.connects = False
        cluster.calls[0].reset()
        await settle()
        unsent = cluster.send(b"2", timeout_s=9)
        with pytest.raises(
            e.OutcomeUnknownError, match=r"no response within 1 s: .*; the request may or may not have taken effect"
        ):
            await sent
        with pytest.raises(e.UnavailableError, match=r"no response within 9 s: .*no connection within .*; nothing was"):
            await unsent
        tried = [call.node for call in cluster.calls]
        assert tried[:3] == ["a", "b", "c"]
        assert len(tried) <= 9 / CONNECT_TIMEOUT_S + 2


async def test_reconnects_after_stream_drains() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"1")
        await settle()
        cluster.calls[0].drain()
        await settle()
        second = cluster.send(b"2")
        await settle()
        assert [call.bodies for call in cluster.calls] == [[b"1"]]
        cluster.calls[0].commit(b"1")
        assert (await first).next_offset == "1"
        call = cluster.calls[-1] if len(cluster.calls) > 1 else await cluster.next_call()
        await settle()
        assert (call.node, call.bodies, cluster.calls[0].cancelled) == ("a", [b"2"], True)
        call.commit(b"2")
        await second


async def test_backs_off_when_streams_end_immediately() -> None:
    async with fake_cluster() as cluster:
        future = cluster.send(b"1", 0, timeout_s=10)

        async def end_streams() -> None:
            while True:
                cluster.calls[-1].end()
                await cluster.next_call()

        await settle()
        task = asyncio.ensure_future(end_streams())
        with pytest.raises(e.UnavailableError, match="nothing was stored"):
            await future
        task.cancel()
        assert len(cluster.calls) < 15


async def test_does_not_send_cancelled_request() -> None:
    async with fake_cluster() as cluster:
        cluster.connects = False
        first = cluster.send(b"1")
        second = cluster.send(b"2")
        await settle()
        first.cancel()
        cluster.calls[0].connected.set()
        await settle()
        assert cluster.calls[0].bodies == [b"2"]
        second.cancel()
        cluster.calls[0].commit(b"2")
        await settle()
        assert cluster.writer._pending == {}


async def test_close_fails_pending_requests() -> None:
    async with fake_cluster() as cluster:
        sent = cluster.send(b"1")
        await settle()
        cluster.calls[0].connected.clear()
        await cluster.writer.aclose()
        with pytest.raises(e.OutcomeUnknownError, match="the client was closed; the request may"):
            await sent
        with pytest.raises(e.ClientClosedError):
            cluster.send(b"2")
        assert cluster.calls[0].cancelled


async def test_rejects_unencodable_request_locally() -> None:
    async with fake_cluster() as cluster:
        for invalid in (CreateRequest("t", expires_at_ms=1.5), CreateRequest("t", ttl_s=-1), CreateRequest("\ud800")):  # type: ignore[arg-type]
            with pytest.raises((TypeError, ValueError)):
                cluster.writer.send(invalid, 5)
        good = cluster.send(b"1")
        await settle()
        cluster.calls[0].commit(b"1")
        await good


@pytest.mark.parametrize("code", [grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN, grpc.StatusCode.UNIMPLEMENTED])
async def test_unexpected_status_counts_as_broken_stream(code: grpc.StatusCode) -> None:
    async with fake_cluster() as cluster:
        plain = cluster.send(b"p")
        batch = cluster.send(b"1", 0)
        await settle()
        cluster.calls[0]._responses.put_nowait(AioRpcError(code, Metadata(), Metadata(), "RST_STREAM"))
        with pytest.raises(e.OutcomeUnknownError):
            await plain
        (await cluster.next_call()).commit(b"1")
        await batch


async def test_auth_error_fails_all_pending_requests() -> None:
    async with fake_cluster() as cluster:
        sent = cluster.send(b"1")
        await settle()
        late = cluster.send(b"2")
        error = AioRpcError(grpc.StatusCode.UNAUTHENTICATED, Metadata(), Metadata(), "the token has expired")
        cluster.calls[0]._responses.put_nowait(error)
        with pytest.raises(e.OutcomeUnknownError, match="expired"):
            await sent
        with pytest.raises((e.AuthenticationError, e.OutcomeUnknownError), match="expired"):
            await late


async def test_backs_off_when_nodes_reject_immediately() -> None:
    async with fake_cluster() as cluster:
        future = cluster.send(b"1", 0, timeout_s=10)

        async def reject_requests() -> None:
            await settle()
            while True:
                cluster.calls[-1].reject(b"1", pb.Error.UNAVAILABLE, retryable=True)
                await cluster.next_call()

        task = asyncio.ensure_future(reject_requests())
        with pytest.raises(e.UnavailableError):
            await future
        task.cancel()
        assert len(cluster.calls) < 15


async def test_abandons_unresponsive_node() -> None:
    async with fake_cluster() as cluster:
        for number in range(3):
            with pytest.raises(e.OutcomeUnknownError, match="the node is unresponsive"):
                await cluster.send(b"%d" % number, 0, timeout_s=30)
        assert len({call.node for call in cluster.calls}) > 1


async def test_drain_ends_when_last_request_times_out() -> None:
    async with fake_cluster() as cluster:
        first = cluster.send(b"1", timeout_s=100)
        second = cluster.send(b"2", timeout_s=5)
        await settle()
        cluster.calls[0].reject(b"1", pb.Error.UNAVAILABLE, retryable=True)
        with pytest.raises(e.OutcomeUnknownError):
            await second
        await asyncio.sleep(3)
        cluster.calls[-1].commit(b"1")
        await first


async def test_short_timeout_does_not_abandon_stream() -> None:
    """The node may be waiting for an election, and abandoning it would leave plain appends with unknown outcomes."""
    async with fake_cluster() as cluster:
        long_timeout = cluster.send(b"1")
        with pytest.raises(e.OutcomeUnknownError):
            await cluster.send(b"2", timeout_s=1)
        await asyncio.sleep(2)
        cluster.calls[0].commit(b"1")
        assert (await long_timeout).next_offset == "1"
        assert len(cluster.calls) == 1


async def test_abandons_unresponsive_node_after_many_short_timeouts() -> None:
    async with fake_cluster() as cluster:
        for number in range(8):
            with pytest.raises(e.OutcomeUnknownError):
                await cluster.send(b"%d" % number, timeout_s=1)
        assert len({call.node for call in cluster.calls}) > 1


async def test_retries_failing_token_provider() -> None:
    """Regression: one exception from the token provider permanently stopped all writes."""
    async with fake_cluster() as cluster:
        attempts = 0

        def token() -> str:
            nonlocal attempts
            attempts += 1
            if attempts < 3:
                raise OSError("the file is being replaced")
            return "abc"

        cluster.writer = Writer(cluster.routes, cluster._stub, create_metadata_provider(token), lambda: 0.5)
        sent = cluster.send(b"1")
        (await cluster.next_call()).commit(b"1")
        await sent
        attempts = -1000
        cluster.calls[-1].end()
        await settle()
        with pytest.raises(e.UnavailableError, match="the token provider failed: OSError: the file is being replaced"):
            await cluster.send(b"2", timeout_s=2)


async def test_rejects_overlong_path_locally() -> None:
    """Regression: the oversized message failed the stream for all requests, on every retry."""
    async with fake_cluster() as cluster:
        with pytest.raises(e.BadRequestError, match="path is longer than"):
            cluster.writer.send(CreateRequest("x" * 100_000, None, None, None, False, b"", None), 10)
        assert cluster.calls == []


async def cancel_writer_task(times: int) -> None:
    for _ in range(times):
        (task,) = (task for task in asyncio.all_tasks() if task.get_name() == "durable-streams-writer")
        task.cancel()
        await settle()


@pytest.mark.parametrize(("connects", "error"), [(True, e.OutcomeUnknownError), (False, e.UnavailableError)])
async def test_restarts_each_write_at_most_ten_times(connects: bool, error: type[e.DurableStreamError]) -> None:
    async with fake_cluster() as cluster:
        cluster.connects = connects
        older = cluster.send(b"1", 1)
        await settle()
        await cancel_writer_task(10)
        assert not older.done()
        newer = cluster.send(b"2", 2)
        cluster.connects = True
        await cancel_writer_task(1)
        assert isinstance(older.exception(), error)
        assert "cancelled 11 times" in str(older.exception())
        assert cluster.calls[-1].bodies == [b"2"]
        cluster.calls[-1].commit(b"2")
        await newer
