"""The query parameters ``tail``, ``before``, ``since`` and ``limit`` in all read modes."""

import asyncio
import json

import pytest

from durable_streams_cluster.http_api.headers import format_time
from durable_streams_cluster.streams.commands import Trim
from durable_streams_cluster.streams.offsets import START, Offset
from tests.regression.http_helpers import close, get, post, put, sse_events, start_request, stream_url
from tests.support.asgi import Exchange
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import WALL_START_MS, World, append, settle, start_node

pytestmark = pytest.mark.loop("virtual")

FLAGS = ("at-start", "up-to-date", "closed")


def at(position: int) -> str:
    return str(Offset(1, position) if position else START)


def second(number: float) -> str:
    return format_time(WALL_START_MS + int(1000 * number))


def describe(exchange: Exchange) -> tuple[str, str | None, str]:
    """Return the body, the start offset and the names of the flags that are set."""
    start = exchange.header(b"stream-start-offset")
    flags = " ".join(name for name in FLAGS if exchange.header(b"stream-" + name.encode()) == b"true")
    return exchange.body.decode(), start.decode() if start else None, flags


async def start_node_with_letters() -> World:
    """Run ``main`` on a node whose stream ``s`` received one of the letters a to e in each of the seconds 1 to 5."""
    world = await start_node()
    await put(world, "s")
    for letter in "abcde":
        await asyncio.sleep(1)
        await post(world, "s", letter)
    return world


@pytest.mark.parametrize(
    ("query", "body", "start", "flags"),
    [
        ("tail=2", "de", 3, "up-to-date closed"),
        ("tail=2&offset=-1&live=long-poll", "de", 3, "up-to-date closed"),
        ("tail=0", "", 5, "up-to-date closed"),
        ("tail=9", "abcde", 0, "at-start up-to-date closed"),
        ("tail=4&limit=2", "bc", 1, ""),
        (f"tail=2&before={at(3)}", "bc", 1, ""),
        (f"tail=3&before={at(3)}", "abc", 0, "at-start"),
        (f"tail=3&before={at(3)}&limit=1", "c", 2, ""),
        (f"tail=2&before={at(0)}", "", 0, "at-start"),
        ("limit=2", "ab", 0, ""),
        (f"limit=2&offset={at(3)}", "de", 3, "up-to-date closed"),
        (f"since={second(3)}", "cde", 2, "up-to-date closed"),
        (f"since={second(3.001)}&limit=1", "d", 3, ""),
        ("since=2025-06-15T17:06:44+02:00", "de", 3, "up-to-date closed"),
        ("since=1900-01-01T00:00:00Z", "abcde", 0, "at-start up-to-date closed"),
        (f"since={second(60)}", "", 5, "up-to-date closed"),
        (f"offset={at(1)}&tail=1&before={at(2)}", "bcde", None, "up-to-date closed"),
        (f"offset=now&since={second(0)}", "", None, "up-to-date closed"),
    ],
)
async def test_selects_range(query: str, body: str, start: int | None, flags: str) -> None:
    world = await start_node_with_letters()
    await close(world, "s")
    assert describe(await get(world, "s", query)) == (body, None if start is None else at(start), flags)


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("tail=-1", "tail must be an integer from 0 to 10000"),
        ("tail=10001&offset=now", "tail must be an integer from 0 to 10000"),
        ("tail=" + "9" * 5000, "tail must be an integer"),
        ("tail=1&tail=2", "tail may be given only once"),
        ("limit=0", "limit must be an integer from 1 to 10000"),
        ("limit=1&live=sse", "offset is required in live modes"),
        ("since=14:00", "since must be an RFC 3339 timestamp"),
        (f"tail=1&since={second(0)}", "tail and since are mutually exclusive"),
        (f"before={at(1)}", "before requires tail"),
        (f"tail=1&before={at(1)}&live=sse", "before cannot be combined with a live mode"),
        ("tail=1&before=now", "before must be an offset"),
        (f"tail=1&before={at(6)}", "before is not an offset of this stream"),
        ("limit=1&view=state", "limit cannot be combined with view"),
        ("tail=1&view=batch", "tail cannot be combined with view"),
        ("limit=0&view=batch", "limit must be"),
        ("max_bytes=-1&view=batch", "max_bytes must be"),
        ("max_bytes=1000000000", "max_bytes must be"),
    ],
    ids=lambda text: text[:40],
)
async def test_rejects_invalid_parameters(query: str, message: str) -> None:
    world = await start_node_with_letters()
    response = await get(world, "s", query)
    error = json.loads(response.body)["error"]
    assert (response.status, error["field"]) == (400, message.split(maxsplit=1)[0])
    assert error["message"].startswith(message)


async def test_only_backward_pages_may_be_reused_without_revalidation() -> None:
    world = await start_node_with_letters()
    world.app = http_app(world.streams, world.limits, world.clock, world.metrics, cache_all_pages=True)
    for query in ("tail=4&limit=1", "tail=1&live=long-poll", f"since={second(2)}&limit=1"):
        assert (await get(world, "s", query)).header(b"cache-control") == b"no-cache"
    assert b"max-age" in ((await get(world, "s", f"tail=1&before={at(2)}")).header(b"cache-control") or b"")


async def test_etag_changes_when_trimming_makes_a_page_the_first() -> None:
    world = await start_node_with_letters()
    query = f"tail=1&before={at(2)}"
    condition = f"if-none-match: {((await get(world, 's', query)).header(b'etag') or b'').decode()}"
    assert (await get(world, "s", query, condition)).status == 304
    await world.driver.group.propose(Trim("s", 1, 1), 0)
    assert describe(await get(world, "s", query, condition)) == ("b", at(1), "at-start")


async def test_limit_bounds_the_page_that_ends_a_long_poll() -> None:
    world = await start_node_with_letters()
    await put(world, "empty")
    poll = await start_request(world, f"GET {stream_url('empty')}?tail=5&limit=2&live=long-poll")
    await asyncio.gather(*(world.streams.submit(append("empty", body)) for body in (b"x", b"y", b"z")))
    await poll.finish()
    assert describe(poll) == ("xy", at(0), "at-start")


async def test_sse_reports_its_start_once_and_limits_every_event() -> None:
    world = await start_node_with_letters()
    reader = await start_request(world, f"GET {stream_url('s')}?tail=3&limit=2&live=sse")
    await asyncio.gather(*(world.streams.submit(append("s", body)) for body in (b"x", b"y", b"z")))
    await settle()
    await close(world, "s")
    await reader.finish()
    events = sse_events(reader)
    assert [text for kind, text in events if kind == "data"] == ["cd", "e", "xy", "z"]
    starts = [fields.get("streamStartOffset") for kind, fields in events if kind == "control"]
    assert starts == [at(2), None, None, None, None]
    assert describe(reader)[1] == at(2)


async def test_listed_times_sort_as_strings() -> None:
    world = await start_node_with_letters()
    await asyncio.sleep(0.5)
    await put(world, "t")
    await post(world, "t", "a")
    earlier, later = json.loads((await get(world, "", "prefix=")).body)["streams"]
    assert earlier["lastAppendAt"].endswith(".000Z")
    assert earlier["lastAppendAt"] < later["lastAppendAt"]
