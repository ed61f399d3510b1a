"""``Write`` and ``Follow`` calls that use several shards while one of them is down, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.grpc_api import write
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.handlers import StreamsBackend
from durable_streams_cluster.streams.commands import Fork
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.gateway.fake_channel import ANONYMOUS
from tests.cluster.grpc_api.harness import append_request, handlers_for, start_request
from tests.support.sharded import Deployment, running_shards
from tests.support.virtual_time_node import append, create

pytestmark = pytest.mark.loop("virtual")

BEFORE_TIMEOUT_S = 1
AFTER_TIMEOUT_S = 18
"""Durations on either side of the 15 seconds for which a request waits for a shard."""


class Call:
    """The client side of a call to shard 0. The streams ``healthy`` and ``remote`` are on shards 0 and 1."""

    def __init__(self, deployment: Deployment, method: str) -> None:
        self.deployment = deployment
        self.router = deployment.shards[0].router
        self.healthy = deployment.path_on(0)
        self.remote = deployment.path_on(1)
        self.fork = deployment.path_on(0, "fork")
        backend = WriteOnce[StreamsBackend]()
        backend.set(StreamsBackend(streams=self.router, topology=Mock(), links=None))
        serve = getattr(handlers_for(deployment.shards[0].world, backend), method)
        self.responses: list[Any] = []
        self.batches: asyncio.Queue[object] = asyncio.Queue()
        self.task = asyncio.ensure_future(serve(ANONYMOUS, self.batches.get, self._receive))

    async def _receive(self, batch: Any) -> None:
        self.responses += batch.responses

    async def write(self, *requests: pb.WriteRequest) -> None:
        self.batches.put_nowait(pb.WriteRequestBatch(requests=requests))
        await asyncio.sleep(BEFORE_TIMEOUT_S)

    @property
    def results(self) -> dict[int, str]:
        """The kind of result or the error code of each answered write."""
        return {
            response.request_id: pb.Error.Code.Name(response.error.code)
            if response.HasField("error")
            else response.WhichOneof("result")
            for response in self.responses
        }

    async def content(self, path: str) -> bytes:
        page = await self.router.read(path, OffsetSentinel.START)
        assert isinstance(page, Page)
        return page.content


@asynccontextmanager
async def open_call(method: str) -> AsyncIterator[Call]:
    async with running_shards(2) as deployment:
        call = Call(deployment, method)
        for path in (call.healthy, call.remote):
            await call.router.submit(create(path))
            await call.router.submit(append(path, b"a"))
        yield call
        assert not call.task.done()
        call.task.cancel()
        await asyncio.wait({call.task})


def fork_request(request_id: int, path: str, source: str, body: bytes = b"b") -> pb.WriteRequest:
    return pb.WriteRequest(
        request_id=request_id, create=pb.CreateRequest(path=path, body=body, fork=pb.Fork(source=source))
    )


async def test_lookups_on_down_shard_do_not_delay_other_writes() -> None:
    async with open_call("write") as call:
        call.deployment.cut(1)
        invalid_json = pb.AppendRequest(path=call.deployment.path_on(1, "json"), content_type="application/json")
        invalid_json.body = b"{"
        await call.write(
            fork_request(1, call.fork, call.remote),
            fork_request(2, call.deployment.path_on(0, "sibling"), call.remote),
            pb.WriteRequest(request_id=3, append=invalid_json),
            append_request(4, b"b", call.healthy),
        )
        assert call.results == {4: "append"}
        await asyncio.sleep(AFTER_TIMEOUT_S - BEFORE_TIMEOUT_S)
        assert call.results == {1: "UNAVAILABLE", 2: "UNAVAILABLE", 3: "UNAVAILABLE", 4: "append"}


async def test_writes_behind_a_failed_lookup_do_not_wait_again() -> None:
    async with open_call("write") as call:
        call.deployment.cut(1)
        await call.write(*(fork_request(number, call.fork, call.remote) for number in (1, 2, 3)))
        await asyncio.sleep(AFTER_TIMEOUT_S - BEFORE_TIMEOUT_S)
        assert call.results == dict.fromkeys((1, 2, 3), "UNAVAILABLE")


async def test_call_without_credentials_keeps_its_batch_while_a_write_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """The batch counts against the budget only until the call reads the next one."""
    monkeypatch.setattr(Caller, "lacks_credentials", True)
    async with open_call("write") as call:
        call.deployment.cut(1)
        await call.write(fork_request(1, call.fork, call.remote))
        await call.write(append_request(2, b"b", call.healthy))
        assert call.batches.qsize() == 1
        await asyncio.sleep(AFTER_TIMEOUT_S)
        assert call.results == {1: "UNAVAILABLE", 2: "append"}


async def test_writes_keep_their_order_behind_a_waiting_fork() -> None:
    async with open_call("write") as call:
        call.deployment.cut(1)
        await call.write(fork_request(1, call.fork, call.remote), append_request(2, b"c", call.fork))
        call.deployment.heal(1)
        await call.write(append_request(3, b"d", call.fork))
        await asyncio.sleep(AFTER_TIMEOUT_S)
        await call.write(append_request(4, b"e", call.fork))
        assert await call.content(call.fork) == b"abcde"


async def test_fork_excludes_later_appends_to_its_source() -> None:
    async with open_call("write") as call:
        await call.write(fork_request(1, call.fork, call.healthy), append_request(2, b"later", call.healthy))
        assert (await call.content(call.fork), await call.content(call.healthy)) == (b"ab", b"alater")


async def test_reading_pauses_while_too_many_bytes_are_held(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write, "MAX_DEFERRED_BYTES", 100)
    async with open_call("write") as call:
        call.deployment.cut(1)
        await call.write(fork_request(1, call.fork, call.remote, 101 * b"x"), append_request(2, b"b", call.healthy))
        assert not call.results
        await asyncio.sleep(AFTER_TIMEOUT_S)
        assert call.results == {1: "UNAVAILABLE", 2: "append"}


@pytest.mark.parametrize("returns", [False, True])
async def test_read_of_data_on_down_shard_does_not_delay_other_reads(returns: bool) -> None:
    async with open_call("follow") as call:
        await call.router.submit(replace(create(call.fork), fork=Fork(call.remote, None, 0)))
        call.deployment.cut(1)
        call.batches.put_nowait(
            pb.FollowRequestBatch(requests=[start_request(1, call.fork), start_request(2, call.healthy)])
        )
        await asyncio.sleep(BEFORE_TIMEOUT_S)
        assert [(response.read_id, response.page.bodies) for response in call.responses] == [(2, [b"a"])]
        if returns:
            call.deployment.heal(1)
        await asyncio.sleep(AFTER_TIMEOUT_S)
        (_, last) = call.responses
        assert last.page.bodies == [b"a"] if returns else last.error.code == pb.Error.UNAVAILABLE
