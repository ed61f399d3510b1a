"""Tests of the remote stream service: read coalescing, write order, admission limits and error reporting."""

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata

from durable_streams_client import errors
from durable_streams_client.types import AppendResult, CreateResult
from durable_streams_cluster.api.future import WriteResult
from durable_streams_cluster.api.interface import OffsetSentinel, Page, Since, Tail
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Overloaded, StorageFull, Unavailable
from durable_streams_cluster.common.limits import MIB, Limits, transfer_time_s
from durable_streams_cluster.gateway.remote import WRITE_OVERHEAD_BYTES, RemoteStreamService
from durable_streams_cluster.streams.commands import Append, Create, Delete, Producer
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, NotFound, StreamClosed
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.gateway.harness import run_with_gateway
from tests.cluster.gateway.readers import LiveReader
from tests.support.virtual_time_node import append, content, create, settle, simulate


def start_read(gateway: GatewayFixture, offset: Offset | OffsetSentinel = OffsetSentinel.START) -> "asyncio.Task[Any]":
    return asyncio.ensure_future(gateway.streams.read("s", offset))


def test_write_timeout_allows_for_bytes_in_flight() -> None:
    async def main() -> None:
        transport, limits = Mock(), Limits()
        transport.begin_append.side_effect = lambda *_: asyncio.get_running_loop().create_future()
        streams = RemoteStreamService(transport, limits, Metrics())
        for size in (1, 16 * MIB, 1):
            streams.append(append("s", bytes(size)))
        first_s, large_s, last_s = (call.args[1] for call in transport.begin_append.call_args_list)
        assert first_s < limits.proposal_timeout_s + 4
        assert last_s >= large_s > transfer_time_s(16 * MIB)

    simulate(main)


# --- Reads.


def test_coalesces_concurrent_identical_reads() -> None:
    async def script(gateway: GatewayFixture) -> None:
        gateway.node.method_delays["Read"] = 1
        first = start_read(gateway)
        await settle()
        others = [start_read(gateway) for _ in range(50)]
        await asyncio.gather(first, *others)
        assert gateway.node.call_counts["Read"] == 2
        pages = {id(task.result()) for task in others}
        assert len(pages) == 1
        assert id(first.result()) not in pages
        other_offsets = [start_read(gateway, OffsetSentinel.NOW), start_read(gateway, START)]
        await asyncio.gather(*other_offsets)
        assert gateway.node.call_counts["Read"] == 4

    run_with_gateway(script)


def test_coalesces_only_reads_with_equal_start_and_limit() -> None:
    async def script(gateway: GatewayFixture) -> None:
        for body in (b"a", b"b", b"c"):
            await gateway.world.streams.append(append("s", body))
        reads = [(Tail(1), None), (Tail(2), None), (Tail(2), 1), (Since(-(2**63)), None)]
        pages: Any = await asyncio.gather(*(gateway.streams.read("s", at, limit=limit) for at, limit in reads * 5))
        assert [page.content for page in pages] == [b"c", b"bc", b"b", b"abc"] * 5
        assert gateway.node.call_counts["Read"] == 2 * len(reads)

    run_with_gateway(script)


def test_read_never_joins_request_already_in_flight() -> None:
    """A read that is already in flight could miss a write that the caller has seen acknowledged."""

    async def script(gateway: GatewayFixture) -> None:
        gateway.node.method_delays["reply to Read"] = 1
        before = start_read(gateway)
        await settle()
        await gateway.world.streams.append(append("s", b"one"))
        later = [start_read(gateway), start_read(gateway)]
        assert (await before).bodies == []
        await settle()
        await gateway.world.streams.append(append("s", b"two"))
        last = [start_read(gateway), start_read(gateway)]
        assert [(await task).bodies for task in later] == [[b"one"]] * 2
        assert [(await task).bodies for task in last] == [[b"one", b"two"]] * 2
        assert gateway.node.call_counts["Read"] == 3

    run_with_gateway(script)


def test_read_started_as_response_arrives_is_not_stale() -> None:
    """Cover every loop iteration between the end of one read and the start of the queued one."""

    async def script(gateway: GatewayFixture) -> None:
        for iterations in range(12):
            gateway.node.method_delays["reply to Read"] = 1
            first = start_read(gateway)
            await settle()
            queued = start_read(gateway)
            first.add_done_callback(lambda _: None)
            await asyncio.sleep(0.999999999)
            for _ in range(iterations):
                await asyncio.sleep(0.0000000001)
            await gateway.world.streams.append(append("s", b"%x" % iterations))
            written = await content(gateway.world, "s")
            last = start_read(gateway)
            assert b"".join((await last).bodies) == written
            await queued
            await settle()
            assert (gateway.streams._inflight_reads, gateway.streams._queued_reads) == ({}, {})

    run_with_gateway(script)


def test_cancelling_one_waiter_does_not_cancel_shared_read() -> None:
    async def script(gateway: GatewayFixture) -> None:
        gateway.node.method_delays["Read"] = 1
        tasks = [start_read(gateway) for _ in range(6)]
        await settle()
        for task in (tasks[0], tasks[1], tasks[3]):
            task.cancel()
        await asyncio.wait(tasks)
        assert [task.cancelled() for task in tasks] == [True, True, False, True, False, False]
        abandoned = [start_read(gateway), start_read(gateway)]
        await settle()
        for task in abandoned:
            task.cancel()
        await asyncio.sleep(3)

    run_with_gateway(script)


def test_shared_read_failure_affects_only_current_waiters() -> None:
    async def script(gateway: GatewayFixture) -> None:
        gateway.node.is_reachable = False
        failing = [start_read(gateway) for _ in range(3)]
        await asyncio.wait(failing)
        assert [type(task.exception()) for task in failing] == [Unavailable] * 3
        abandoned = start_read(gateway)
        await settle()
        abandoned.cancel()
        await asyncio.sleep(60)
        gateway.node.is_reachable = True
        assert isinstance(await start_read(gateway), Page)

    run_with_gateway(script)


def test_reader_ahead_of_tailer_gets_remaining_data() -> None:
    async def script(gateway: GatewayFixture) -> None:
        await gateway.world.streams.append(append("s", b"a" * MIB))
        early = LiveReader(gateway.streams)
        await settle()
        gateway.node.method_delays["reply to Follow"] = 5
        await gateway.world.streams.append(append("s", b"b" * MIB))
        late = LiveReader(gateway.streams)
        await asyncio.sleep(1)
        assert [(page.bodies[0][:1], page.up_to_date) for page in late.pages] == [(b"a", False), (b"b", True)]
        assert early.data == b"a" * MIB
        await asyncio.sleep(5)
        assert early.data == late.data
        assert gateway.node.call_counts["Read"] == 3
        await early.stop()
        await late.stop()

    run_with_gateway(script)


def test_only_non_linearizable_reads_use_tail_cache() -> None:
    async def script(gateway: GatewayFixture) -> None:
        await gateway.world.streams.append(append("s", b"zero"))
        reader = LiveReader(gateway.streams)
        await settle()
        await gateway.world.streams.append(append("s", b"one"))
        await settle()
        reads = gateway.node.call_counts["Read"]
        zero, one = (reader.pages[number].next for number in (0, -1))
        for offset in (zero, one):
            assert isinstance(await gateway.streams.read("s", offset, linearizable=False), Page)
        assert gateway.node.call_counts["Read"] == reads
        for offset in (OffsetSentinel.START, OffsetSentinel.NOW, START):
            assert isinstance(await gateway.streams.read("s", offset, linearizable=False), Page)
        assert isinstance(await gateway.streams.read("s", one), Page)
        assert gateway.node.call_counts["Read"] == reads + 4
        await reader.stop()

    run_with_gateway(script)


# --- Writes.

TEXT = "text/plain"


def test_writes_keep_submission_order() -> None:
    async def script(gateway: GatewayFixture) -> None:
        streams = gateway.streams
        for round_ in range(3):
            futures = [
                streams.create(Create("t", TEXT, None, None, False, b"first", None)),
                streams.append(append("t", b"second")),
                streams.append(Append("t", None, b"", True, None, None)),
                streams.append(append("t", b"never")),
                streams.delete(Delete("t")),
                streams.append(append("t", b"gone")),
                streams.create(Create("t", TEXT, None, None, False, b"again", None)),
                streams.append(append("t", b"!")),
                streams.delete(Delete("t")),
            ]
            kinds = [type(await future) for future in futures]
            expected = [Created, Appended, Appended, StreamClosed, Deleted, NotFound, Created, Appended, Deleted]
            assert kinds == expected, round_
        assert gateway.node.call_counts["Write"] == 1

    run_with_gateway(script)


def test_rejects_writes_over_inflight_limits() -> None:
    limits = replace(Limits(), max_append_bytes=1000, max_inflight_bytes=8000, max_pending_proposals=4)

    async def script(gateway: GatewayFixture) -> None:
        streams = gateway.streams
        gateway.node.delay = lambda: 1.0
        bodies = [b"x" * 1000, b"x" * 900, b"y"]
        futures = [streams.append(append("s", body)) for body in bodies]
        inflight_bytes = sum(len(body) + WRITE_OVERHEAD_BYTES for body in bodies)
        assert (streams.pending_writes, streams.inflight_bytes) == (3, inflight_bytes)
        with pytest.raises(Overloaded, match="nothing was stored"):
            streams.append(append("s", b"z" * (8001 - inflight_bytes - WRITE_OVERHEAD_BYTES)))
        futures.append(streams.delete(Delete("nothing")))
        with pytest.raises(Overloaded):
            streams.delete(Delete("nothing"))
        with pytest.raises(Overloaded):
            streams.create(create("t"))
        assert (streams.pending_writes, streams.inflight_bytes) == (4, inflight_bytes + WRITE_OVERHEAD_BYTES)
        assert [type(await future) for future in futures] == [Appended, Appended, Appended, NotFound]
        assert (streams.pending_writes, streams.inflight_bytes) == (0, 0)
        large_write = streams.append(append("s", b"z" * 7900))
        with pytest.raises(Overloaded):
            streams.append(append("s", b"z"))
        assert isinstance(await large_write, Appended)

    run_with_gateway(script, limits)


def test_unreachable_cluster_reports_nothing_stored() -> None:
    async def script(gateway: GatewayFixture) -> None:
        gateway.node.is_reachable = False
        futures = [gateway.streams.append(append("s")), gateway.streams.create(create("t"))]
        for future in futures:
            with pytest.raises(Unavailable, match="nothing was stored"):
                await future
        gateway.node.is_reachable = True
        assert isinstance(await gateway.streams.append(append("s")), Appended)
        assert await content(gateway.world, "s") == b"x"

    run_with_gateway(script)


def test_resends_only_producer_batches_after_aborted_call() -> None:
    async def script(gateway: GatewayFixture) -> None:
        await gateway.streams.append(Append("s", TEXT, b"first.", False, None, Producer("me", 0, 0)))
        gateway.node.method_delays["reply to Write"] = 1
        batch = Append("s", TEXT, b"batch.", False, None, Producer("me", 0, 1))
        futures = [gateway.streams.append(write) for write in (append("s", b"plain."), batch)]
        futures += [gateway.streams.create(create("t")), gateway.streams.delete(Delete("nothing"))]
        await gateway.world.streams.create(create("u"))
        futures.append(gateway.streams.append(Append("u", None, b"", True, None, None)))
        await settle()
        gateway.node.abort_calls()
        assert isinstance(await futures.pop(1), Appended)
        for future in futures:
            with pytest.raises(OutcomeUnknown):
                await future
        assert await content(gateway.world, "s") == b"first.plain.batch."

    run_with_gateway(script)


# --- Every failure is reported, whether it is synchronous or asynchronous.


class FixedResultTransport:
    """A transport that returns a fixed result for every create."""

    def __init__(self, result: CreateResult) -> None:
        self.result = result

    async def create(self, request: object, timeout_s: float) -> CreateResult:
        return self.result


class FailingTransport:
    """A transport that fails every call, either synchronously or after a delay."""

    follower = None

    def __init__(self, outcome: Any, *, synchronous: bool) -> None:
        self.outcome, self.synchronous = outcome, synchronous
        self.futures: list[asyncio.Future[Any]] = []

    def begin_append(self, request: object, timeout_s: float) -> "asyncio.Future[Any]":
        if self.synchronous:
            raise self.outcome
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.futures.append(future)
        asyncio.get_running_loop().call_later(1, self._complete, future)
        return future

    create = delete = begin_append

    def _complete(self, future: "asyncio.Future[Any]") -> None:
        if isinstance(self.outcome, asyncio.CancelledError):
            future.cancel()
        elif isinstance(self.outcome, Exception):
            future.set_exception(self.outcome)
        else:
            future.set_result(self.outcome)

    async def read(self, *_: object) -> Any:
        raise self.outcome

    head = list_streams = read


def _make_error(kind: type[errors.DurableStreamError]) -> errors.DurableStreamError:
    if kind is errors.ForkSourceError:
        return errors.ForkSourceError("message", "source_deleted")
    if issubclass(kind, errors._OffsetError):
        return kind("message", str(START))  # type: ignore[call-arg]
    return kind("message")


ERROR_TYPES = [
    kind
    for _, kind in inspect.getmembers(errors, inspect.isclass)
    if issubclass(kind, errors.DurableStreamError) and not kind.__name__.startswith("_")
]
WRITES: list[Callable[[RemoteStreamService], Any]] = [
    lambda streams: streams.append(append("s")),
    lambda streams: streams.create(create("s")),
    lambda streams: streams.delete(Delete("s")),
]


@pytest.mark.parametrize("synchronous", [False, True])
@pytest.mark.parametrize("kind", ERROR_TYPES, ids=lambda kind: kind.__name__)
def test_reports_every_sdk_error_type(kind: type[errors.DurableStreamError], synchronous: bool) -> None:
    async def main() -> None:
        error = _make_error(kind)
        streams = RemoteStreamService(FailingTransport(error, synchronous=synchronous), Limits(), Metrics())  # type: ignore[arg-type]
        for write in WRITES:
            results: list[WriteResult] = []
            try:
                write(streams).add_done_callback(results.append)
            except ClusterError as raised:
                results.append(raised)
            await asyncio.sleep(2)
            assert len(results) == 1
            assert (streams.pending_writes, streams.inflight_bytes) == (0, 0)
            if isinstance(results[0], Exception):
                assert isinstance(results[0], ClusterError | BadRequest)
            assert isinstance(results[0], OutcomeUnknown) == error.maybe_applied
            assert isinstance(results[0], Overloaded) == (kind is errors.OverloadedError)
            assert isinstance(results[0], StorageFull) == (kind is errors.StorageFullError)
        for read in (streams.read("s", START), streams.head("s"), streams.list_streams("", "", 1)):
            (failed,) = await asyncio.gather(read, return_exceptions=True)
            assert not isinstance(failed, Page)
            if isinstance(failed, Exception):
                assert isinstance(failed, ClusterError | BadRequest)

    simulate(main)


@pytest.mark.parametrize(
    "failure",
    [
        asyncio.CancelledError(),
        ValueError("injected failure"),
        AioRpcError(grpc.StatusCode.INTERNAL, Metadata(), Metadata(), "injected failure"),
        AppendResult("no offset"),
        CreateResult(False, TEXT, "", False, None, None),
        errors.StreamClosedError("closed at an unknown offset"),
    ],
    ids=[
        "cancelled",
        "unexpected exception",
        "raw gRPC error",
        "invalid offset",
        "empty offset",
        "error without offset",
    ],
)
def test_unexpected_failure_reports_unknown_outcome(failure: Any, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        streams = RemoteStreamService(FailingTransport(failure, synchronous=False), Limits(), Metrics())  # type: ignore[arg-type]
        for write in WRITES:
            with pytest.raises(OutcomeUnknown, match="may or may not have been stored"):
                await asyncio.wait_for(write(streams), 5)
        assert (streams.pending_writes, streams.inflight_bytes) == (0, 0)

    simulate(main)
    assert caplog.messages.count("forwarded write failed unexpectedly") == len(WRITES)


def test_resent_first_producer_batch_reports_unknown_outcome() -> None:
    """Otherwise the client would attribute the duplicate to an earlier run and resend the batch in a new epoch."""

    async def script(gateway: GatewayFixture) -> None:
        for seq, expected in ((0, OutcomeUnknown), (1, Appended)):
            gateway.node.method_delays["reply to Write"] = 1
            command = Append("s", TEXT, b"x", False, None, Producer("p", 0, seq))
            future = gateway.streams.append(command)
            await asyncio.sleep(0.5)
            gateway.node.abort_calls()
            gateway.node.method_delays.clear()
            if expected is OutcomeUnknown:
                with pytest.raises(OutcomeUnknown, match="may have stored"):
                    await future
                retry = await gateway.streams.append(command)
                assert isinstance(retry, Appended)
                assert retry.duplicate
            else:
                assert isinstance(await future, Appended)
        assert await content(gateway.world, "s") == b"xx"

    run_with_gateway(script)
