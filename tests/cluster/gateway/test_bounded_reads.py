"""Tests that ``tail``, ``before``, ``since`` and ``limit`` give the same results over HTTP, gRPC and a gateway."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import pytest

from durable_streams_client import NOW, BadRequestError, Client, Page, RetentionGoneError, Stream
from durable_streams_cluster.common.limits import Limits
from tests.client.fake_transport import make_client
from tests.cluster.gateway.fake_channel import GatewayFixture, make_stub, make_transport
from tests.support.virtual_time_node import settle, start_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

APPENDS = (b"[1]", b"[2,3]", b"[4]", b"[5]", b"[6]")
LIMITS = Limits(max_read_bytes=1000)
LARGE = "x" * 400
"""A page holds two messages of this size."""


@dataclass
class Chat:
    """A JSON stream that holds ``APPENDS``, with the offset and a time just before each append."""

    stream: Stream
    offsets: list[str] = field(default_factory=list)
    times: list[datetime] = field(default_factory=list)

    async def read(self, *offset: str, **bounds: Any) -> tuple[list[Any], int, str]:
        """Return a page's messages, the index of its first append, and the names of its flags."""
        page = await self.stream.read(*offset, **bounds)
        flags = " ".join(name for name in ("at_start", "up_to_date", "closed") if getattr(page, name))
        return page.json(), self.offsets.index(page.offset), flags

    async def follow(self, *offset: str, **bounds: Any) -> list[list[Any]]:
        """Return the pages of a live read that reconnects after its first page, and later receives two appends."""
        async with self.stream.consume(*offset, **bounds) as consumer:
            first = asyncio.ensure_future(anext(consumer))
            await asyncio.sleep(1)
            await self.stream.append(7)
            pages = [(await first).json()]
            await consumer.aclose()
            rest = asyncio.ensure_future(collect(aiter(consumer)))
            await asyncio.sleep(1)
            await asyncio.gather(self.stream.append(8), self.stream.append(9))
            await asyncio.sleep(1)
            await self.stream.close()
            return pages + await rest


async def collect(pages: AsyncIterator[Page]) -> list[list[Any]]:
    return [page.json() async for page in pages]


async def flatten(pages: Awaitable[list[list[Any]]]) -> list[Any]:
    return [message for page in await pages for message in page]


async def read_fork(chat: Chat) -> list[list[Any]]:
    fork = await chat.stream.fork("fork", offset=chat.offsets[3])
    await fork.append(7)
    return await collect(fork.read_backward(2))


async def read_closed(chat: Chat) -> list[str]:
    await chat.stream.close()
    return [(await chat.read(tail=2, limit=limit))[2] for limit in (1, 2)]


async def read_large(chat: Chat) -> tuple[list[int], list[int]]:
    for number in range(7, 12):
        await chat.stream.append([number, LARGE])
    whole = await chat.stream.read_all(tail=5)
    backward = [message for page in await collect(chat.stream.read_backward(5)) for message in reversed(page)]
    return [number for number, _ in whole.json()], [number for number, _ in backward[:5]]


async def read_before_gone_offset(chat: Chat) -> str:
    with pytest.raises(RetentionGoneError) as raised:
        await chat.stream.read(tail=1, before=f"{9:016d}_{9:016d}")
    return str(raised.value).split()[0]


CASES: dict[str, tuple[Callable[[Chat], Awaitable[object]], object]] = {
    "tail": (lambda c: c.read(tail=2), ([5, 6], 3, "up_to_date")),
    "tail of zero": (lambda c: c.read(tail=0), ([], 5, "up_to_date")),
    "tail rounds outwards": (lambda c: c.read(tail=4), ([2, 3, 4, 5, 6], 1, "up_to_date")),
    "tail exceeds the stream": (lambda c: c.read(tail=99), ([1, 2, 3, 4, 5, 6], 0, "at_start up_to_date")),
    "before": (lambda c: c.read(tail=2, before=c.offsets[4]), ([4, 5], 2, "")),
    "before the start": (lambda c: c.read(tail=2, before=c.offsets[0]), ([], 0, "at_start")),
    "limit rounds outwards": (lambda c: c.read(c.offsets[0], limit=2), ([1, 2, 3], 0, "")),
    "tail and limit": (lambda c: c.read(tail=3, limit=1), ([4], 2, "")),
    "since": (lambda c: c.read(since=c.times[2]), ([4, 5, 6], 2, "up_to_date")),
    "since and limit": (lambda c: c.read(since=datetime(1900, 1, 1, tzinfo=UTC), limit=1), ([1], 0, "at_start")),
    "since the future": (lambda c: c.read(since=datetime(9000, 1, 1, tzinfo=UTC)), ([], 5, "up_to_date")),
    "offset overrides tail": (lambda c: c.read(c.offsets[4], tail=3), ([6], 4, "up_to_date")),
    "now overrides since": (lambda c: c.read(NOW, since=c.times[0]), ([], 5, "up_to_date")),
    "only the last page is closed": (read_closed, ["", "up_to_date closed"]),
    "backward": (lambda c: collect(c.stream.read_backward(2)), [[5, 6], [2, 3, 4], [1]]),
    "backward from an offset": (lambda c: collect(c.stream.read_backward(1, before=c.offsets[2])), [[2, 3], [1]]),
    "backward across a fork": (read_fork, [[4, 7], [2, 3], [1]]),
    "tail exceeds a page": (read_large, ([7, 8, 9, 10, 11], [11, 10, 9, 8, 7])),
    "live from tail": (lambda c: flatten(c.follow(tail=2)), [5, 6, 7, 8, 9]),
    "live from tail of zero": (lambda c: flatten(c.follow(tail=0)), [7, 8, 9]),
    "live since": (lambda c: flatten(c.follow(since=c.times[2])), [4, 5, 6, 7, 8, 9]),
    "live with limit": (lambda c: c.follow(tail=3, limit=1), [[4], [5], [6], [7], [8], [9]]),
    "negative tail": (lambda c: c.read(tail=-1), "invalid tail"),
    "huge tail": (lambda c: c.read(tail=10_001), "invalid tail"),
    "huge live tail": (lambda c: c.follow(tail=10_001), "invalid tail"),
    "limit of zero": (lambda c: c.read(limit=0), "invalid limit"),
    "tail and since": (lambda c: c.read(tail=1, since=c.times[0]), "invalid tail"),
    "before without tail": (lambda c: c.read(before=c.offsets[1]), "invalid before"),
    "gone before is named in the error": (read_before_gone_offset, "before"),
    "malformed before": (lambda c: c.read(tail=1, before="7"), "invalid before"),
    "before inside an append": (lambda c: c.read(tail=1, before=c.offsets[1][:-1] + "2"), "invalid before"),
}


@pytest.mark.parametrize("route", ["http", "grpc", "gateway"])
@pytest.mark.parametrize("case", CASES)
async def test_bounded_read_gives_the_same_result_on_every_route(case: str, route: str) -> None:
    operation, expected = CASES[case]
    world = await start_node(limits=LIMITS)
    gateway = GatewayFixture(world)
    if route == "grpc":
        client = make_client(make_transport(make_stub(world)))
    else:
        client = Client(gateway.app if route == "gateway" else world.app)
    async with client:
        chat = Chat(client.stream("chat"))
        chat.offsets.append((await chat.stream.create(content_type="application/json")).next_offset)
        for body in APPENDS:
            await asyncio.sleep(5)
            chat.times.append(datetime.fromtimestamp(world.clock.wall_ms() // 1000, UTC))
            chat.offsets.append((await chat.stream.append(body)).next_offset)
        try:
            result = await operation(chat)
        except BadRequestError as error:
            result = f"invalid {error.field}"
    await gateway.aclose()
    await settle()
    assert result == expected
