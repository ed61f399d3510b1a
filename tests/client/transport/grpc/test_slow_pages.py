"""The time that pages get on a slow network, in virtual time."""

import asyncio
from contextlib import aclosing

import pytest
from grpc.aio import EOF, AioRpcError, Metadata

from durable_streams_client import NOW, UnavailableError
from durable_streams_client.transport.grpc.liveness import RESPONSE_BYTES_KEY, SILENCE_LIMIT_S
from durable_streams_client.transport.grpc.routing import Endpoint
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.transport.grpc.test_liveness import BATCH, ScriptedCall, SlowServer, following, transport_to

pytestmark = pytest.mark.loop("virtual")

PAGE = pb.Page(up_to_date=True)
PAGE_BYTES = 1024 * 1024
"""The first allowance for this size is 41 seconds."""
ANNOUNCED = Metadata((RESPONSE_BYTES_KEY, str(PAGE_BYTES)))
NEVER_S = 10_000


async def is_delivered(endpoint: Endpoint, transfer_s: float) -> bool:
    server = ScriptedCall()
    server.responses.put_nowait(pb.FollowResponseBatch(next_message_bytes=PAGE_BYTES))
    server.respond_after(transfer_s, BATCH)
    async with following(server, endpoint) as call:
        try:
            return await call.read() == BATCH
        except AioRpcError:
            return False


@pytest.mark.parametrize(
    ("transfers_s", "expected"),
    [
        pytest.param([64, 64, 64], [False, True, True], id="stays doubled on a slow link"),
        pytest.param([320] * 4, [False, False, False, True], id="doubles after each timeout"),
        pytest.param([340] * 6, [False] * 6, id="is bounded"),
        pytest.param([64, 1, 64], [False, True, False], id="returns to normal after a fast page"),
    ],
)
async def test_page_allowance(transfers_s: list[float], expected: list[bool]) -> None:
    endpoint = Endpoint("a:1")
    assert [await is_delivered(endpoint, transfer_s) for transfer_s in transfers_s] == expected


async def test_concurrent_timeouts_double_allowance_once() -> None:
    endpoint = Endpoint("a:1")
    await asyncio.gather(*(is_delivered(endpoint, NEVER_S) for _ in range(3)))
    assert not await is_delivered(endpoint, 90)


async def test_unannounced_page_gets_more_time_but_idle_reader_does_not() -> None:
    server = SlowServer()
    for _ in range(2):
        server.add(ScriptedCall(), 40, BATCH)
    async with transport_to(server) as transport:
        with pytest.raises(UnavailableError):
            await anext(transport.follow("s", NOW, 0))
        pages = transport.follow("s", NOW, 0)
        await anext(pages)
        async with asyncio.timeout(SILENCE_LIMIT_S + 1):
            with pytest.raises(UnavailableError, match="sent nothing for 25 s"):
                await anext(pages)


@pytest.mark.parametrize("order", ["interleaved", "consecutive"])
async def test_concurrent_small_pages_share_slow_network(order: str) -> None:
    server = SlowServer()
    for number in range(24):
        if order == "interleaved":
            server.add(ScriptedCall(), 24 * 1.5, PAGE, EOF)
        else:
            server.add(ScriptedCall(headers_delay_s=number * 1.5), (number + 1) * 1.5, PAGE, EOF)
    async with transport_to(server) as transport:
        pages = await asyncio.gather(*(transport.read("s", NOW, 0, 30) for _ in range(24)))
    assert all(page.up_to_date for page in pages)


async def test_read_is_retried_after_slow_page_has_used_up_its_timeout() -> None:
    server = SlowServer()
    server.add(ScriptedCall(ANNOUNCED), 64, PAGE, EOF)
    # The second response is queued behind the rest of the first.
    server.add(ScriptedCall(ANNOUNCED, headers_delay_s=22), 22 + 64, PAGE, EOF)
    async with transport_to(server) as transport:
        assert (await transport.read("s", NOW, 0, 30)).up_to_date


async def test_unanswered_live_read_is_no_sign_of_congestion() -> None:
    server = SlowServer()
    server.add(ScriptedCall(), 24, BATCH)
    async with transport_to(server) as transport, aclosing(transport.follow("s", NOW, 0)) as pages:
        await anext(pages)
        with pytest.raises(UnavailableError):
            await asyncio.wait_for(transport.read("s", NOW, 0, 20), 21)


async def test_read_fails_if_page_never_arrives() -> None:
    async with transport_to(ScriptedCall(ANNOUNCED)) as transport, asyncio.timeout(NEVER_S):
        with pytest.raises(UnavailableError, match="no page arrived within 330 s"):
            await transport.read("s", NOW, 0, 30)


@pytest.mark.parametrize(
    ("other_page_s", "timeout_s"),
    [pytest.param(1, 30, id="link is not congested"), pytest.param(24, 10, id="timeout is short")],
)
async def test_unanswered_read_keeps_its_timeout(other_page_s: float, timeout_s: float) -> None:
    server = SlowServer()
    server.add(ScriptedCall(), other_page_s, PAGE, EOF)
    async with transport_to(server) as transport:
        other = asyncio.create_task(transport.read("other", NOW, 0, 30))
        unanswered = asyncio.create_task(transport.read("s", NOW, 0, timeout_s))
        with pytest.raises(UnavailableError):
            await asyncio.wait_for(unanswered, timeout_s + 1)
        await other
