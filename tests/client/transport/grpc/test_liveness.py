"""Heartbeats, the limit on silence, and the statuses that a proxy reports."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
from grpc import StatusCode
from grpc.aio import EOF, AioRpcError, Metadata

from durable_streams_client import errors
from durable_streams_client.transport.grpc import liveness
from durable_streams_client.transport.grpc.liveness import (
    HEARTBEAT_INTERVAL_S,
    HEARTBEATS_KEY,
    MIN_TRANSFER_BYTES_PER_S,
    RESPONSE_BYTES_KEY,
    SILENCE_LIMIT_S,
    HeartbeatCall,
)
from durable_streams_client.transport.grpc.routing import Endpoint, RoutingTable
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.types import NOW, AppendRequest, ProducerBatch
from durable_streams_cluster.common import limits
from durable_streams_cluster.grpc_api import heartbeats
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.transport.grpc.test_routing import make_topology

pytestmark = pytest.mark.loop("virtual")

ACCEPTED = Metadata((HEARTBEATS_KEY, "1"), ("ds-max-reads", "10"), ("ds-max-append-bytes", "2000000"))
BATCH = pb.FollowResponseBatch(responses=[pb.FollowResponse(read_id=1, page=pb.Page(next_offset="1"))])
BODY_ENDED = "Stream removed (Data frame with END_STREAM flag received)"
LARGE_BYTES = 100 * MIN_TRANSFER_BYTES_PER_S
"""The size of a message that takes 100 seconds on the slowest network."""
NGINX_BODY_LIMIT = 1024 * 1024


class ScriptedCall:
    """A call that returns the queued responses. With None as ``headers``, it is never accepted."""

    def __init__(self, headers: Metadata | None = ACCEPTED, headers_delay_s: float = 0) -> None:
        self._headers_delay_s = headers_delay_s
        self._headers = headers
        self.responses: asyncio.Queue[Any] = asyncio.Queue()
        self.requests: list[Any] = []

    def start(self, *_: object, **__: object) -> ScriptedCall:
        return self

    def respond_after(self, delay_s: float, response: object) -> None:
        asyncio.get_running_loop().call_later(delay_s, self.responses.put_nowait, response)

    async def initial_metadata(self) -> Metadata | None:
        if self._headers is None:
            await asyncio.Event().wait()
        await asyncio.sleep(self._headers_delay_s)
        return self._headers

    async def read(self) -> Any:
        response = await self.responses.get()
        if isinstance(response, Exception):
            raise response
        return response

    async def write(self, request: object) -> None:
        self.requests.append(request)

    def cancel(self) -> None:
        pass


class SlowServer:
    """A server that answers each call from a script of its own, and never accepts further calls."""

    def __init__(self) -> None:
        self._scripts: list[tuple[ScriptedCall, float, tuple[object, ...]]] = []

    def add(self, call: ScriptedCall, delay_s: float, *responses: object) -> None:
        self._scripts.append((call, delay_s, responses))

    def start(self, *_: object, **__: object) -> ScriptedCall:
        if not self._scripts:
            return ScriptedCall(None)
        call, delay_s, responses = self._scripts.pop(0)
        for index, response in enumerate(responses):
            call.respond_after(delay_s + index / 1000, response)
        return call


def status(code: StatusCode, details: str = "from the proxy") -> AioRpcError:
    return AioRpcError(code, Metadata(), Metadata(), details)


@asynccontextmanager
async def following(
    server: ScriptedCall, endpoint: Endpoint | None = None
) -> AsyncIterator[HeartbeatCall[pb.FollowResponseBatch]]:
    call = HeartbeatCall[pb.FollowResponseBatch](endpoint or Endpoint("a:1"), server.start, (), pb.FollowRequestBatch)
    try:
        yield call
    finally:
        call.cancel()


@asynccontextmanager
async def transport_to(server: ScriptedCall | SlowServer) -> AsyncIterator[GrpcTransport]:
    """Return a transport whose streaming calls all use ``server``. It does not run discovery."""
    transport = GrpcTransport(["a:1"])

    class Channel:
        def unary_unary(self, *_: object, **__: object) -> object:
            return server.start

        unary_stream = stream_stream = unary_unary

    channel: Any = Channel()
    transport._channel = lambda *_: channel  # type: ignore[method-assign]
    async with aclosing(transport):
        yield transport


async def ignore(_: object) -> None:
    pass


Read = Callable[[GrpcTransport], Awaitable[object]]
READS: dict[str, Read] = {
    "Follow": lambda transport: anext(transport.follow("s", NOW, 0)),
    "WatchPrefix": lambda transport: transport.watch_prefix("p/", NOW, {}, ignore),
    "WatchPrefix for changes": lambda transport: transport.watch_changes("p/", lambda _: None),
    "WatchTopology": lambda transport: anext(transport.watch_topology("a:1")),
    "Read": lambda transport: transport.read("s", NOW, 0, 0.001),
}


async def test_client_and_server_agree_on_the_wire_rule() -> None:
    for name in ("HEARTBEATS_KEY", "RESPONSE_BYTES_KEY", "HEARTBEAT_INTERVAL_S", "MAX_UNANNOUNCED_BYTES"):
        assert getattr(liveness, name) == getattr(heartbeats, name)
    assert MIN_TRANSFER_BYTES_PER_S == limits.MIN_TRANSFER_BYTES_PER_S
    assert HEARTBEAT_INTERVAL_S + limits.transfer_time_s(heartbeats.MAX_UNANNOUNCED_BYTES) < SILENCE_LIMIT_S


@pytest.mark.parametrize("name", READS)
@pytest.mark.parametrize("code", [StatusCode.INTERNAL, StatusCode.UNKNOWN, StatusCode.CANCELLED])
async def test_broken_link_is_transient(name: str, code: StatusCode) -> None:
    server = ScriptedCall(Metadata())
    server.responses.put_nowait(status(code))
    async with transport_to(server) as transport:
        with pytest.raises(errors.UnavailableError, match="from the proxy"):
            await READS[name](transport)


@pytest.mark.parametrize("name", READS)
@pytest.mark.parametrize(
    "no_route",
    [
        status(StatusCode.UNIMPLEMENTED),
        status(StatusCode.UNKNOWN, "Received http2 header with status: 302"),
        AioRpcError(StatusCode.UNKNOWN, Metadata(("server", "nginx")), Metadata(), BODY_ENDED),
    ],
)
async def test_missing_route_is_transient_only_after_an_answer(name: str, no_route: AioRpcError) -> None:
    server = ScriptedCall(Metadata())
    rejection = Metadata(("ds-error-bin", pb.Error(code=pb.Error.NOT_FOUND).SerializeToString()))
    steps = [
        (no_route, errors.DurableStreamError),
        (AioRpcError(StatusCode.NOT_FOUND, Metadata(), rejection), errors.StreamNotFoundError),
        (no_route, errors.UnavailableError),
        (status(StatusCode.UNAUTHENTICATED), errors.AuthenticationError),
        (status(StatusCode.PERMISSION_DENIED), errors.PermissionDeniedError),
    ]
    async with transport_to(server) as transport:
        for failure, expected in steps:
            server.responses.put_nowait(failure)
            with pytest.raises(errors.DurableStreamError) as raised:
                await READS[name](transport)
            assert type(raised.value) is expected


async def test_error_page_of_proxy_is_transient_before_the_first_answer() -> None:
    assert isinstance(Endpoint("a:1").decode_status(status(StatusCode.UNKNOWN, BODY_ENDED)), errors.UnavailableError)


async def test_all_shards_know_that_an_address_has_answered() -> None:
    table = RoutingTable(["a:1", "b:1"])
    table.routes_of(1).mark_healthy("a:1")
    assert [table.default.endpoint(target).has_answered for target in ("a:1", "b:1")] == [True, False]


@pytest.mark.parametrize(
    "failure",
    [
        status(StatusCode.INTERNAL),
        status(StatusCode.UNKNOWN),
        status(StatusCode.UNIMPLEMENTED),
        status(StatusCode.RESOURCE_EXHAUSTED, "Received RST_STREAM with error code 11"),
    ],
)
async def test_broken_link_leaves_outcome_of_write_unknown(failure: AioRpcError) -> None:
    endpoint = Endpoint("a:1")
    endpoint.has_answered = True
    assert isinstance(endpoint.decode_status(failure, is_write=True), errors.OutcomeUnknownError)


@pytest.mark.parametrize("name", READS)
async def test_read_from_silent_server_fails(name: str) -> None:
    async with transport_to(ScriptedCall()) as transport, asyncio.timeout(SILENCE_LIMIT_S + 1):
        with pytest.raises(errors.UnavailableError, match="sent nothing"):
            await READS[name](transport)


@pytest.mark.parametrize("name", [name for name in READS if name != "Read"])
async def test_call_that_is_never_accepted_fails(name: str) -> None:
    async with transport_to(ScriptedCall(None)) as transport, asyncio.timeout(SILENCE_LIMIT_S + 1):
        with pytest.raises(errors.UnavailableError, match="concurrent streams"):
            await READS[name](transport)


async def test_write_to_silent_server_has_unknown_outcome() -> None:
    async with transport_to(ScriptedCall()) as transport:
        with pytest.raises(errors.OutcomeUnknownError, match="sent nothing"):
            await transport.begin_append(AppendRequest("s", b"x", "text/plain"), 120)


async def test_reset_of_write_call_names_body_limit() -> None:
    server = ScriptedCall()
    server.respond_after(1, status(StatusCode.INTERNAL, "Internal error from Core"))
    async with transport_to(server) as transport:
        with pytest.raises(errors.OutcomeUnknownError, match="client_max_body_size"):
            await transport.begin_append(AppendRequest("s", bytes(NGINX_BODY_LIMIT), "text/plain"), 120)


async def test_body_limit_is_named_only_if_current_call_has_sent_enough() -> None:
    server = ScriptedCall()
    request = AppendRequest("s", bytes(NGINX_BODY_LIMIT // 2), "text/plain")
    async with transport_to(server) as transport:
        for count, has_hint in [(1, False), (2, True), (1, False)]:
            server.respond_after(1, status(StatusCode.INTERNAL))
            for append in [transport.begin_append(request, 120) for _ in range(count)]:
                with pytest.raises(errors.OutcomeUnknownError) as raised:
                    await append
                assert ("client_max_body_size" in str(raised.value)) == has_hint


async def test_error_names_body_limit_although_retry_gets_no_response() -> None:
    server = ScriptedCall()
    server.respond_after(1, status(StatusCode.INTERNAL, "Internal error from Core"))
    request = AppendRequest("s", bytes(NGINX_BODY_LIMIT), "text/plain", producer=ProducerBatch("p", 0, 0))
    async with transport_to(server) as transport:
        with pytest.raises(errors.OutcomeUnknownError, match=r"no response within.*client_max_body_size"):
            await transport.begin_append(request, 120)


async def test_heartbeats_do_not_hide_that_writes_get_no_response() -> None:
    server = ScriptedCall()
    server.respond_after(HEARTBEAT_INTERVAL_S, pb.WriteResponseBatch())
    async with transport_to(server) as transport:
        with pytest.raises(errors.OutcomeUnknownError, match="unresponsive"):
            await transport.begin_append(AppendRequest("s", b"x", "text/plain"), HEARTBEAT_INTERVAL_S + 1)


async def test_heartbeats_keep_idle_call_open_in_both_directions() -> None:
    server = ScriptedCall()
    for number in range(1, 11):
        server.respond_after(number * HEARTBEAT_INTERVAL_S, pb.FollowResponseBatch())
    server.respond_after(10.5 * HEARTBEAT_INTERVAL_S, BATCH)
    server.respond_after(10.6 * HEARTBEAT_INTERVAL_S, EOF)
    async with following(server) as call:
        assert [batch async for batch in call] == [BATCH]
    await asyncio.sleep(SILENCE_LIMIT_S)
    assert server.requests == [pb.FollowRequestBatch()] * 10


async def test_server_without_heartbeats_may_stay_silent() -> None:
    server = ScriptedCall(Metadata())
    server.respond_after(10 * SILENCE_LIMIT_S, BATCH)
    async with following(server) as call:
        assert await call.read() == BATCH
    assert not server.requests


async def test_pause_of_consumer_is_not_silence() -> None:
    server = ScriptedCall()
    server.responses.put_nowait(BATCH)
    async with following(server) as call:
        await call.read()
        await asyncio.sleep(10 * SILENCE_LIMIT_S)
        server.respond_after(HEARTBEAT_INTERVAL_S, BATCH)
        assert await call.read() == BATCH


@pytest.mark.loop("asyncio")
async def test_blocked_event_loop_is_not_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    real_time = loop.time
    server = ScriptedCall()
    async with following(server) as call:
        read = asyncio.ensure_future(call.read())
        await settle()
        monkeypatch.setattr(loop, "time", lambda: real_time() + 10 * SILENCE_LIMIT_S)
        await settle()
        server.responses.put_nowait(BATCH)
        assert await read == BATCH


async def test_announcement_extends_limit_for_one_message() -> None:
    server = ScriptedCall()
    server.responses.put_nowait(pb.FollowResponseBatch(next_message_bytes=LARGE_BYTES))
    server.respond_after(100, BATCH)
    async with following(server) as call:
        assert await call.read() == BATCH
        server.respond_after(SILENCE_LIMIT_S + 1, BATCH)
        with pytest.raises(AioRpcError, match="sent nothing"):
            await call.read()


async def test_concurrent_large_pages_share_slow_network() -> None:
    server = ScriptedCall(Metadata((RESPONSE_BYTES_KEY, str(LARGE_BYTES))))
    for delay_s in (298, 299, 300):
        server.respond_after(delay_s, pb.Page(up_to_date=True))
        server.respond_after(delay_s + 5, EOF)
    async with transport_to(server) as transport:
        pages = await asyncio.gather(*(transport.read("s", NOW, 0, 60) for _ in range(3)))
        assert all(page.up_to_date for page in pages)
        async with asyncio.timeout(100 + SILENCE_LIMIT_S + 1):
            with pytest.raises(errors.UnavailableError, match="sent nothing"):
                await transport.read("s", NOW, 0, 0.001)


@pytest.mark.parametrize("name", ["WatchPrefix", "WatchPrefix for changes"])
async def test_warns_of_shard_that_cannot_be_watched(name: str, caplog: pytest.LogCaptureFixture) -> None:
    server = ScriptedCall()
    server.respond_after(1, pb.WatchPrefixResponse(interrupted=pb.Error(code=pb.Error.UNAVAILABLE, message="down")))
    server.respond_after(2, EOF)
    async with transport_to(server) as transport:
        await READS[name](transport)
    assert "retrying 'p/': down" in caplog.text


async def test_discovery_leaves_silent_node() -> None:
    transport = GrpcTransport(["a:1"])
    calls: list[ScriptedCall] = []

    def watch(*_: object, **__: object) -> ScriptedCall:
        calls.append(ScriptedCall())
        calls[-1].responses.put_nowait(make_topology("n1"))
        return calls[-1]

    stub: Any = SimpleNamespace(WatchTopology=watch)
    transport._discovery._stub = lambda _: stub
    async with aclosing(transport):
        transport._discovery.start()
        await asyncio.sleep(1.5 * SILENCE_LIMIT_S)
    assert len(calls) == 2
