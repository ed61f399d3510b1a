"""Stream closure is durable state: it is stored atomically with the final append and reported to every reader."""

import asyncio

import pytest

from durable_streams_cluster.streams.commands import Append, Producer
from tests.cluster.replica.harness import Node, append, create
from tests.regression.http_helpers import (
    close,
    get,
    head,
    last_control_event,
    long_poll,
    post,
    put,
    response_offset,
    sse,
    sse_data,
    summarize,
)
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import settle, start_node

pytestmark = pytest.mark.loop("virtual")

CLOSED = "stream-closed: true"


@pytest.mark.parametrize("start", ["now", "-1", "tail"])
async def test_closing_append_reaches_waiting_long_poll(start: str) -> None:
    """The reference server woke readers with "closed" at the old offset, so they missed the last message."""
    world = await start_node()
    created = await put(world, "s", "" if start == "-1" else "one")
    poll = await long_poll(world, "s", response_offset(created) if start == "tail" else start)
    end = response_offset(await post(world, "s", "last", CLOSED))
    await settle()
    assert summarize(poll) == (200, b"last", True)
    assert response_offset(poll) == end


async def test_closing_append_reaches_open_sse_read() -> None:
    """The final data and the closure arrive together, and then the connection ends."""
    world = await start_node()
    await put(world, "s", "one ")
    stream = await sse(world, "s")
    end = response_offset(await post(world, "s", "last", CLOSED))
    await settle()
    assert (stream.ended, sse_data(stream)) == (True, "one last")
    assert last_control_event(stream) == {"streamNextOffset": end, "streamClosed": True, "upToDate": True}
    assert stream.response_chunks[-1].startswith(b"event: data\n"), "the data and the closure must be in one chunk"


@pytest.mark.parametrize("first", ["append", "close"])
async def test_acknowledged_close_survives_race_with_append(first: str) -> None:
    """The reference server wrote back stale metadata, which lost one close in ten."""
    world = await start_node()
    await put(world, "s", "")
    world.disk.hold = True
    requests = [post(world, "s", "a"), close(world, "s")]
    tasks = [asyncio.ensure_future(request) for request in (requests if first == "append" else reversed(requests))]
    await settle()
    world.disk.release()
    statuses = [(await task).status for task in tasks]
    assert statuses == ([204, 204] if first == "append" else [204, 409])
    for node in (world, await start_node(world.kv)):
        assert (await head(node, "s")).header(b"stream-closed") == b"true"
        assert (await post(node, "s", "late")).status == 409
        assert summarize(await get(node, "s")) == (200, b"a" if first == "append" else b"", True)


@pytest.mark.parametrize("value", ["true", "True", "TRUE", "tRuE"])
async def test_stream_closed_header_is_case_insensitive(value: str) -> None:
    """The reference server accepted only lower case, and silently ignored other spellings."""
    world = await start_node()
    await put(world, "s", "")
    await post(world, "s", "x", f"stream-closed: {value}")
    await put(world, "t", "x", f"stream-closed: {value}")
    for path in "st":
        assert (await head(world, path)).header(b"stream-closed") == b"true"


@pytest.mark.parametrize("start", ["-1", "tail"])
async def test_etag_changes_when_stream_closes(start: str) -> None:
    """Another server's ETag was only the next offset, so readers kept receiving 304 after the stream was closed."""
    world = await start_node()
    tail = response_offset(await put(world, "s", "one"))
    query = f"offset={tail if start == 'tail' else start}"
    before = await get(world, "s", query)
    assert (await get(world, "s", query, f"if-none-match: {etag(before)}")).status == 304
    await close(world, "s")
    after = await get(world, "s", query, f"if-none-match: {etag(before)}")
    assert summarize(after) == (200, before.body, True)
    assert etag(after) != etag(before)


async def test_ranges_with_same_end_have_different_etags() -> None:
    """Another server's ETag omitted the start offset, so caches confused two ranges with the same end."""
    world = await start_node()
    middle = response_offset(await put(world, "s", "one"))
    await post(world, "s", "two")
    full = await get(world, "s")
    suffix = await get(world, "s", f"offset={middle}")
    assert response_offset(full) == response_offset(suffix)
    assert etag(full) != etag(suffix)
    assert summarize(await get(world, "s", f"offset={middle}", f"if-none-match: {etag(full)}")) == (
        200,
        b"two",
        False,
    )


async def test_closure_is_reported_to_late_readers_and_after_restart() -> None:
    """If the closure is only a pub/sub message, a reader that connects later waits forever."""
    world = await start_node()
    await put(world, "s", "one")
    await post(world, "s", " last", CLOSED)
    for node in (world, await start_node(world.kv)):
        for query in ("offset=-1", "offset=-1&live=long-poll"):
            assert summarize(await get(node, "s", query)) == (200, b"one last", True)
        for query in (
            "offset=now&live=long-poll",
            f"offset={response_offset(await head(node, 's'))}&live=long-poll",
        ):
            assert summarize(await get(node, "s", query)) == (204, b"", True)
        for query in ("offset=-1&live=sse", "offset=now&live=sse"):
            response = await get(node, "s", query)
            assert last_control_event(response)["streamClosed"] is True
        assert (await head(node, "s")).header(b"stream-closed") == b"true"


def test_append_and_close_is_atomic_across_crash() -> None:
    """A journaling server wrote the append and the closure separately, so a crash could leave the stream open."""
    node = Node().boot()
    node.commit(create("s"))
    node.commit(append("s", b"one"))
    initial_batches = len(node.batches)
    producer = Producer("p", 0, 0)
    node.commit(Append("s", "text/plain", b" last", True, None, producer))
    states = []
    for surviving_batches in range(initial_batches, len(node.batches) + 1):
        restarted = Node(node.batches[:surviving_batches]).boot()
        view = restarted.replica.store.committed
        ref = view.find("s")
        assert ref is not None
        meta = view.meta(ref)
        state = view.producer(ref, "p")
        assert meta is not None
        states.append((restarted.content("s"), meta.closed, meta.closing_batch is not None, state is not None))
    assert list(dict.fromkeys(states)) == [(b"one", False, False, False), (b"one last", True, True, True)]


def etag(exchange: Exchange) -> str:
    value = exchange.header(b"etag")
    assert value is not None
    return value.decode()
