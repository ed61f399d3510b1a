"""Multiplexed live reads on a node: batching, flow control, fairness and limits, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any
from unittest.mock import Mock

import pytest

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import PUBLIC_PRINCIPAL
from durable_streams_cluster.auth.revocation import GRACE_PERIOD_S
from durable_streams_cluster.common.errors import Overloaded, ShuttingDown
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.grpc_api import follow
from durable_streams_cluster.streams.commands import Create, SetLifetime
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.gateway.fake_channel import ANONYMOUS, make_stub
from tests.cluster.grpc_api.harness import start_request
from tests.support.garbage import count_instances
from tests.support.virtual_time_node import World, append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")


class Call:
    """The client side of a ``Follow`` call."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.handlers = make_stub(world).handlers
        self.messages: list[pb.FollowResponseBatch] = []
        self.send_delay_s = 0.0
        self._requests: asyncio.Queue[object] = asyncio.Queue()
        self.task = asyncio.ensure_future(self.handlers.follow(ANONYMOUS, self._requests.get, self._receive))

    async def _receive(self, batch: pb.FollowResponseBatch) -> None:
        self.messages.append(batch)
        await asyncio.sleep(self.send_delay_s)

    async def send(self, *requests: pb.FollowRequest) -> None:
        self._requests.put_nowait(pb.FollowRequestBatch(requests=requests))
        await asyncio.sleep(0.01)

    def end_input(self) -> None:
        self._requests.put_nowait(None)

    async def append(self, path: str, body: bytes) -> None:
        await self.world.streams.submit(append(path, body))
        await settle()

    def responses(self, read_id: int) -> list[pb.FollowResponse]:
        return [response for batch in self.messages for response in batch.responses if response.read_id == read_id]

    def data(self, read_id: int) -> bytes:
        return b"".join(body for response in self.responses(read_id) for body in response.page.bodies)


@asynccontextmanager
async def follow_call() -> AsyncIterator[Call]:
    """Run a script against a node with the streams ``s`` and ``t``, then check that the call releases everything."""
    world = await start_node()
    for path in "st":
        await world.streams.submit(create(path))
    call = Call(world)
    yield call
    call.task.cancel()
    await asyncio.wait({call.task})
    await asyncio.sleep(call.send_delay_s + 1)  # A send that is in progress is charged until it ends.
    assert (world.metrics.live_readers["follow"], world.app.budget.unsent_bytes) == (0, 0)
    assert (world.streams.watches.paths, call.handlers.follow_registry.calls) == ([], {})


async def test_frees_ended_call_without_garbage_collection() -> None:
    with count_instances(follow.FollowCall) as count_calls:
        async with follow_call() as call:
            await call.send(start_request(1, "s"))
            await call.append("s", b"x")
            assert count_calls() == 1
            await call.send(pb.FollowRequest(read_id=1, cancel=True))
            call.end_input()
            await call.task
        assert count_calls() == 0


async def test_pushes_appends_of_many_streams_in_one_message_without_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    async with follow_call() as call:
        await call.send(start_request(1, "s"), start_request(2, "t"))
        monkeypatch.setattr(call.world.streams, "read", Mock(side_effect=AssertionError))
        call.messages.clear()
        await asyncio.gather(call.append("s", b"one"), call.append("t", b"other"))
        assert (call.data(1), call.data(2), len(call.messages)) == (b"one", b"other", 1)


async def test_read_without_credit_waits_while_others_continue() -> None:
    async with follow_call() as call:
        await call.send(start_request(1, window_bytes=1), start_request(2))
        for body in (b"a", b"b"):
            await call.append("s", body)
        assert (call.data(1), call.data(2)) == (b"", b"ab")
        await call.send(pb.FollowRequest(read_id=1, credit_bytes=2**64 - 1))
        await call.append("s", b"c")
        assert (call.data(1), call.data(2)) == (b"ab", b"abc"), "credit must not exceed the window"


async def test_pushed_page_respects_max_bytes() -> None:
    async with follow_call() as call:
        await call.send(start_request(max_bytes=1))
        await asyncio.gather(call.append("s", b"a"), call.append("s", b"b"))
        assert [list(response.page.bodies) for response in call.responses(1)] == [[], [b"a"], [b"b"]]


async def test_cancel_ends_only_its_read() -> None:
    async with follow_call() as call:
        await call.send(start_request(1), start_request(2))
        await call.send(pb.FollowRequest(read_id=1, cancel=True), pb.FollowRequest(read_id=9, cancel=True))
        await call.append("s", b"x")
        assert (call.data(1), call.data(2), call.world.metrics.live_readers["follow"]) == (b"", b"x", 1)


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"path": "missing"}, pb.Error.NOT_FOUND),
        ({"path": "a//b"}, pb.Error.BAD_REQUEST),
        ({"path": "a" * 10 * KIB}, pb.Error.PATH_TOO_LONG),
        ({"offset": "7"}, pb.Error.BAD_REQUEST),
        ({"offset": f"{9:016d}_{9:016d}"}, pb.Error.OFFSET_GONE),
    ],
)
async def test_invalid_start_fails_only_its_read(fields: dict[str, Any], code: int) -> None:
    async with follow_call() as call:
        await call.send(start_request(1, **fields), start_request(2))
        await call.append("s", b"x")
        assert ([response.error.code for response in call.responses(1)], call.data(2)) == ([code], b"x")


async def test_start_with_id_of_open_read_fails_the_call() -> None:
    async with follow_call() as call:
        await call.send(start_request(1), start_request(1))
        assert isinstance(call.task.exception(), BadRequest)


@pytest.mark.parametrize("limit", ["MAX_READS_PER_CALL", "MAX_READS_PER_NODE"])
async def test_rejects_read_beyond_limit(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow, limit, 1)
    async with follow_call() as call:
        await call.send(start_request(1), start_request(2), pb.FollowRequest(read_id=1, cancel=True), start_request(3))
        assert call.responses(2)[0].error.code == pb.Error.OVERLOADED
        assert call.responses(3)[0].page.up_to_date


async def test_limits_reads_without_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow, "MAX_ANONYMOUS_READS", 1)
    async with follow_call() as call:
        count_read = call.handlers.follow_registry.count_read
        with ExitStack() as reads:
            for principal, reads_of_call in ((PUBLIC_PRINCIPAL, 0), (PUBLIC_PRINCIPAL, 0), (ANONYMOUS.principal, 1)):
                reads.enter_context(count_read(principal, reads_of_call))
            with pytest.raises(Overloaded):
                reads.enter_context(count_read(PUBLIC_PRINCIPAL, 1))


@pytest.mark.parametrize("body", [b"pushed", b"x" * 100 * KIB], ids=["pushed", "read from the store"])
async def test_catch_up_does_not_starve_read_at_tail(body: bytes) -> None:
    async with follow_call() as call:
        await call.append("s", bytes(MIB))
        await call.send(start_request(0, "t"))
        call.send_delay_s = 1
        await call.send(*(start_request(read_id) for read_id in range(1, 20)))
        await call.append("t", body)
        await asyncio.sleep(2.5)
        assert call.data(0) == body
        await asyncio.sleep(20)
        assert len(call.data(19)) == MIB


async def test_blocked_call_buffers_bounded_data_and_loses_none() -> None:
    async with follow_call() as call:
        await call.send(*(start_request(read_id) for read_id in range(20)))
        call.send_delay_s = 5
        bodies = [bytes([number]) * 20 * KIB for number in range(20)]
        for body in bodies:
            await call.append("s", body)
        assert call.world.app.budget.unsent_bytes < 2 * follow.MAX_QUEUE_BYTES
        call.send_delay_s = 0
        await asyncio.sleep(6)
        assert {call.data(read_id) for read_id in range(20)} == {b"".join(bodies)}


async def test_blocked_call_buffers_bounded_errors() -> None:
    async with follow_call() as call:
        call.send_delay_s = 5
        await call.send(*[start_request(path="")] * 8000)
        assert MIB < call.world.app.budget.unsent_bytes < 3 * follow.MAX_QUEUE_BYTES


async def test_blocked_call_sends_nothing_new_after_policy_change() -> None:
    async with follow_call() as call:
        call.send_delay_s = GRACE_PERIOD_S + 1
        await call.send(start_request())
        await call.append("s", b"queued")
        call.handlers.reauthenticate()
        with pytest.raises(ShuttingDown):
            await call.task
        assert call.data(1) == b""


async def test_open_read_renews_ttl_that_was_set_later() -> None:
    async with follow_call() as call:
        await call.world.streams.submit(create("ttl"))
        await call.send(start_request(path="ttl"))
        await call.world.streams.submit(SetLifetime("ttl", 4, None))
        await asyncio.sleep(20)
        await call.append("ttl", b"x")
        assert [list(response.page.bodies) for response in call.responses(1)] == [[], [b"x"]]


async def test_open_read_renews_ttl() -> None:
    async with follow_call() as call:
        await call.world.streams.submit(Create("ttl", "text/plain", 4, None, False, b"", None))
        await call.send(start_request(path="ttl"))
        await asyncio.sleep(20)
        await call.append("ttl", b"x")
        assert [list(response.page.bodies) for response in call.responses(1)] == [[], [b"x"]]
