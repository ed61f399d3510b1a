"""ETag, Cache-Control and the cursor (PROTOCOL 10)."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.http_api import caching, requests
from durable_streams_cluster.streams.offsets import START, Offset
from tests.support import asgi
from tests.support.http_stack import http_app
from tests.support.records import separate_records
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")

EPOCH = caching.CURSOR_EPOCH_MS
INTERVAL = caching.CURSOR_INTERVAL_MS


def page(**changes: object) -> Page:
    fields: dict[str, object] = {
        "stream_id": "1-1",
        "content_type": "text/plain",
        "is_json": False,
        "start": START,
        "next": Offset(1, 3),
        "records": separate_records(b"abc"),
        "up_to_date": True,
        "closed": False,
        "ttl_s": None,
        "expires_at_ms": None,
        "encoded": {},
    }
    return Page(**(fields | changes))  # type: ignore[arg-type]


# ------------------------------------------------------------------------------------------------------------- cursor


def test_cursor_consists_of_interval_and_position() -> None:
    assert caching.cursor(None, EPOCH + 19_999) == "0"
    assert caching.cursor(None, EPOCH + 20_000) == "100000000"
    assert caching.cursor("3", EPOCH + 5 * INTERVAL, 42) == "500000042"
    assert caching.cursor(None, 0) == "0", "a clock before the epoch must not cause an error"


@given(st.lists(st.tuples(st.integers(-100_000, 100_000), st.integers(0, 10**9)), max_size=30))
def test_echoed_cursor_always_increases(steps: list[tuple[int, int]]) -> None:
    """The cursor increases even if the wall clock jumps backwards, or a shorter stream replaces the stream."""
    wall_ms = EPOCH + 10**9
    request_cursor = None
    previous = -1
    for step_ms, position in steps:
        wall_ms += step_ms
        request_cursor = caching.cursor(request_cursor, wall_ms, position)
        assert int(request_cursor) > previous
        previous = int(request_cursor)


def test_readers_with_different_cursors_meet_at_the_next_append() -> None:
    wall_ms = EPOCH + 10**9
    has_joined_earlier = caching.cursor(None, wall_ms - 3 * INTERVAL, 100)
    has_just_joined = caching.cursor(None, wall_ms, 100)
    has_timed_out = caching.cursor(has_just_joined, wall_ms, 100)
    cursors = [None, has_joined_earlier, has_just_joined, has_timed_out]
    assert len({caching.cursor(cursor, wall_ms, 105) for cursor in cursors}) == 1


def test_cursor_is_an_exact_javascript_number_for_fifty_years() -> None:
    assert int(caching.cursor(None, EPOCH + 50 * 366 * 86_400_000, 10**8 - 1)) < 2**53


@pytest.mark.parametrize("request_cursor", ["", "-1", "x", "1.5", " 5", "5\n", "\u0665", "9" * 400, "0x10"])
def test_ignores_malformed_cursor(request_cursor: str) -> None:
    assert caching.cursor(request_cursor, EPOCH + 7 * INTERVAL) == "700000000"


# --------------------------------------------------------------------------------------------------------------- ETag

CHANGES: list[dict[str, object]] = [
    {"stream_id": "1-2"},
    {"start": Offset(1, 1)},
    {"next": Offset(1, 4)},
    {"next": Offset(2, 3)},
    {"closed": True},
    {"up_to_date": False},
]


@pytest.mark.parametrize("change", CHANGES, ids=str)
def test_etag_changes_with_response(change: dict[str, object]) -> None:
    assert caching.etag(page(**change)) != caching.etag(page())


def test_etag_is_quoted_and_has_no_comma() -> None:
    tag = caching.etag(page(closed=True))
    assert tag.startswith(b'"')
    assert tag.endswith(b':c"')
    assert b"," not in tag


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (None, False),
        (b'"a"', True),
        (b'W/"a"', True),
        (b' "x" , "a" ', True),
        (b'"x",W/"a"', True),
        (b"*", True),
        (b" * ", True),
        (b'"b"', False),
        (b"a", False),
        (b"", False),
        (b'"a":c', False),
    ],
)
def test_if_none_match(sent: bytes | None, expected: bool) -> None:
    assert caching.matches(sent, b'"a"') is expected


# ------------------------------------------------------------------------------------------------------ Cache-Control

CACHEABLE = b"public, max-age=60, stale-while-revalidate=300"
ISSUED = Offset(1, 1)


def cache_control(
    result: Page, query: str = f"offset={ISSUED}&live=long-poll", *, has_cookie: bool = False, cache_all: bool = False
) -> bytes:
    request = requests.decode_read(query.encode(), {b"cookie": b"a=b"} if has_cookie else {})
    return caching.cache_control(result, request, EPOCH, cache_all_pages=cache_all)


@pytest.mark.parametrize(
    ("query", "up_to_date", "expected"),
    [
        ("", False, b"no-cache"),
        ("offset=-1", False, b"no-cache"),
        ("offset=-1&live=long-poll", True, b"no-cache"),
        (f"offset={START}", False, b"no-cache"),
        (f"offset={START}&live=long-poll", True, b"no-cache"),
        (f"offset={ISSUED}", True, b"no-cache"),
        (f"offset={ISSUED}", False, CACHEABLE),
        (f"offset={ISSUED}&live=long-poll", True, CACHEABLE),
    ],
)
def test_page_that_can_change_requires_revalidation(query: str, up_to_date: bool, expected: bytes) -> None:
    assert cache_control(page(up_to_date=up_to_date), query) == expected
    assert cache_control(page(up_to_date=up_to_date), query, cache_all=True) == CACHEABLE


async def create_and_read(query: str, *, delay_s: float = 0, cache_all_pages: bool = False) -> dict[bytes, bytes]:
    """Create a stream on a new node, and return the headers of a read."""
    world = await start_node()
    await asyncio.sleep(delay_s)
    app = http_app(world.streams, world.limits, world.clock, world.metrics, cache_all_pages=cache_all_pages)
    for text in ("PUT /v1/stream/s\ncontent-type: text/plain\n\nabc", f"GET /v1/stream/s?{query}\n\n"):
        exchange = asgi.parse(text)
        exchange.start(app)
        await exchange.finish()
    return dict(exchange.response_headers)


@pytest.mark.parametrize("query", ["offset=-1", "offset=-1&live=long-poll"])
async def test_application_can_cache_all_pages(query: str) -> None:
    assert (await create_and_read(query, cache_all_pages=True))[b"cache-control"] == CACHEABLE


async def test_etag_differs_in_new_cluster() -> None:
    """Otherwise a browser would keep its copy after a development server restarts with an empty data directory."""
    assert (await create_and_read(""))[b"etag"] != (await create_and_read("", delay_s=1))[b"etag"]


@pytest.mark.parametrize(
    ("ttl_s", "expected"),
    [
        (None, b"public, max-age=60, stale-while-revalidate=300"),
        (3600, b"public, max-age=60, stale-while-revalidate=300"),
        (360, b"public, max-age=60, stale-while-revalidate=300"),
        (359, b"public, max-age=60"),
        (59, b"public, max-age=59"),
        (1, b"public, max-age=1"),
    ],
)
def test_stream_lifetime_caps_max_age(ttl_s: int | None, expected: bytes) -> None:
    assert cache_control(page(ttl_s=ttl_s)) == expected
    expires_at_ms = None if ttl_s is None else EPOCH + ttl_s * 1000
    assert cache_control(page(expires_at_ms=expires_at_ms)) == expected


def test_expired_stream_has_zero_max_age() -> None:
    assert cache_control(page(expires_at_ms=EPOCH - 1)) == b"public, max-age=0"


def test_unshared_page_is_private() -> None:
    assert cache_control(page(ttl_s=60), has_cookie=True) == b"private, max-age=60"
    assert cache_control(page(), "offset=-1", has_cookie=True) == b"private, no-cache"


def test_connection_cursor_follows_clock_and_never_decreases() -> None:
    assert caching.advance_cursor("7", EPOCH + 9 * INTERVAL) == "900000000"
    assert caching.advance_cursor("1200000000", EPOCH + 9 * INTERVAL) == "1200000000"


def test_empty_page_requires_revalidation() -> None:
    assert cache_control(page(records=[])) == b"no-cache"


def test_compaction_changes_etag_only_of_compacted_pages() -> None:
    assert len({caching.etag(page(compacted_upto=position)) for position in (0, 2, 3)}) == 3
    assert caching.etag(page(start=Offset(1, 2), compacted_upto=2)) == caching.etag(page(start=Offset(1, 2)))
