"""The ``WatchPrefix`` RPC. ``tests/client/streams/test_prefix.py`` covers its use by the SDK."""

import asyncio
from collections.abc import Awaitable
from typing import Any

import grpc
import pytest

from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import Overloaded, ShuttingDown
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.handlers import StreamsBackend
from durable_streams_cluster.grpc_api.sender import ResponseSender
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import expect_error, grpc_node, handlers_for, join
from tests.cluster.grpc_api.test_auth import make_authenticator, token_metadata
from tests.support.virtual_time_node import create, start_node

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)


async def test_reports_differences_and_changes_until_drain() -> None:
    async with grpc_node() as node:
        await node.create("runs/known")
        known = [
            pb.KnownStream(path="runs/known", stream_id=(await node.read("runs/known")).stream_id),
            pb.KnownStream(path="runs/gone", stream_id="0"),
        ]
        call = node.stub.WatchPrefix(pb.WatchPrefixRequest(prefix="runs/", known=known))
        assert (await call.read()).deleted == "runs/gone"
        assert (await call.read()).listed
        assert node.world.metrics.live_readers["follow"] == 1
        await node.create("runs/new")
        created = (await call.read()).created
        assert (created.path, created.head.content_type, created.is_from_listing) == ("runs/new", "text/plain", False)
        node.handlers.drain()
        for ended in (call, node.stub.WatchPrefix(pb.WatchPrefixRequest())):
            assert (await expect_error(ended.read()))[0] is grpc.StatusCode.UNAVAILABLE
        assert node.world.metrics.live_readers["follow"] == 0


@pytest.mark.parametrize(("prefix", "path"), [("runs/", "other/1"), ("runs/", "runs/../other/1"), ("", "__ds/proxy/1")])
async def test_rejects_known_path_outside_prefix(prefix: str, path: str) -> None:
    async with grpc_node() as node:
        call = node.stub.WatchPrefix(pb.WatchPrefixRequest(prefix=prefix, known=[pb.KnownStream(path=path)]))
        assert (await expect_error(call.read()))[1].field == "known.path"


async def test_ends_when_token_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.auth.principal.Principal.remaining_ms", lambda *_: 1)
    async with grpc_node(authenticator=make_authenticator()) as node:
        call = node.stub.WatchPrefix(pb.WatchPrefixRequest(), metadata=token_metadata("list:*"))
        with pytest.raises(grpc.aio.AioRpcError, match="has ended the watch"):
            _ = [response async for response in call]


async def test_reports_status_if_first_send_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    async def cancel_send(_sender: ResponseSender, _size: int, send: Awaitable[None]) -> bool:
        task = asyncio.ensure_future(send)
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        return False

    monkeypatch.setattr(ResponseSender, "send_with_timeout", cancel_send)
    async with grpc_node() as node:
        with pytest.raises(grpc.aio.AioRpcError, match="too slowly"):
            _ = [response async for response in node.stub.WatchPrefix(pb.WatchPrefixRequest())]


async def block(_: Any) -> None:
    await asyncio.Event().wait()


async def reject(_: Any) -> None:
    raise Overloaded(Limit.WRITES, "too many response bytes are buffered")


@pytest.mark.loop("virtual")
@pytest.mark.parametrize(("send", "message"), [(block, "too slowly"), (reject, "too many response bytes")])
@pytest.mark.leaves_work_unfinished
async def test_ends_when_event_cannot_be_sent(send: Any, message: str) -> None:
    world = await start_node()
    backend = WriteOnce[StreamsBackend]()
    join(backend, world, "node:1")
    await world.streams.submit(create("s"))
    caller = Caller(None, SystemClock(), Credentials())
    with pytest.raises(ShuttingDown, match=message):
        await handlers_for(world, backend).watch_prefix(caller, pb.WatchPrefixRequest(), send)
