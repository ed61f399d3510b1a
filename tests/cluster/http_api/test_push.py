"""Direct delivery: each SSE reader at the tail receives all data once and in order, regardless of the other readers."""

import asyncio
from random import Random
from typing import Any

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel
from durable_streams_cluster.api.watch import MAX_PAGE_BYTES, WATCHES_PER_SLICE, NotificationQueue
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api import sse
from durable_streams_cluster.streams.commands import Create, Delete
from durable_streams_cluster.streams.offsets import Offset
from tests.regression.http_helpers import delete, last_control_event, post, put, sse_data, start_request, stream_url
from tests.regression.http_helpers import sse as open_sse
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")


def record_reads(world: World) -> list[Offset | OffsetSentinel]:
    """Return a list that records the offset of every later read."""
    read = world.streams.read
    offsets = []

    async def recording_read(
        path: str,
        at: Offset | OffsetSentinel,
        max_bytes: int | None = None,
        *,
        linearizable: bool = True,
        **options: Any,
    ) -> Any:
        offsets.append(at)
        return await read(path, at, max_bytes, linearizable=linearizable, **options)

    world.streams.read = recording_read  # type: ignore[method-assign]
    return offsets


async def disconnect_all(world: World, *readers: Exchange) -> None:
    """Disconnect the readers and assert that no watch is left."""
    for reader in readers:
        reader.disconnect()
        await reader.finish()
    assert world.streams.watches.paths == []


async def test_append_is_pushed_to_all_readers_without_a_read() -> None:
    world = await start_node()
    await put(world, "s", "one")
    readers = [await open_sse(world, "s") for _ in range(WATCHES_PER_SLICE + 2)]
    reads = record_reads(world)
    for text in ("two", "three"):
        await post(world, "s", text)
        await settle()
    assert reads == []
    for reader in readers:
        assert (sse_data(reader), reader.pushed) == ("onetwothree", 2)
        assert last_control_event(reader)["upToDate"] is True
    await disconnect_all(world, *readers)


async def test_delivery_yields_between_slices() -> None:
    world = await start_node()
    await put(world, "s", "one")
    readers = [await open_sse(world, "s") for _ in range(2 * WATCHES_PER_SLICE)]
    push_counts: list[int] = []

    async def sample() -> None:
        while len(push_counts) < 50:
            push_counts.append(sum(reader.pushed for reader in readers))
            await asyncio.sleep(0)

    sampler = asyncio.ensure_future(sample())
    await post(world, "s", "two")
    await sampler
    assert WATCHES_PER_SLICE in push_counts
    await disconnect_all(world, *readers)


async def test_stalled_reader_catches_up_by_reading() -> None:
    world = await start_node()
    await put(world, "s", "one")
    slow = await open_sse(world, "s")
    other = await open_sse(world, "s")
    slow.paused = True
    for text in ("two", "three"):
        await post(world, "s", text)
        await settle()
    assert (sse_data(slow), sse_data(other), other.pushed) == ("one", "onetwothree", 2)
    slow.resume_reading()
    await settle()
    assert (sse_data(slow), slow.pushed) == ("onetwothree", 0)
    await post(world, "s", "four")
    await settle()
    assert (slow.pushed, other.pushed) == (1, 3), "the slow reader should receive pushes again"
    assert sse_data(slow) == sse_data(other) == "onetwothreefour"
    await disconnect_all(world, slow, other)


async def test_reader_does_not_read_until_pushed_data_drains() -> None:
    """A page read for a stalled client would stay in memory without counting against the response budget."""
    world = await start_node()
    await put(world, "s", "one")
    slow = await open_sse(world, "s")
    other = await open_sse(world, "s")
    slow.pause_after_push = True
    reads = record_reads(world)
    for text in ("two", "three", "four"):
        await post(world, "s", text)
        await settle()
    assert (sse_data(slow), slow.pushed, other.pushed) == ("onetwo", 1, 3)
    assert reads == []
    slow.pause_after_push = False
    slow.resume_reading()
    await settle()
    assert sse_data(slow) == sse_data(other) == "onetwothreefour"
    await disconnect_all(world, slow, other)


async def test_reader_past_tail_does_not_affect_other_readers() -> None:
    world = await start_node()
    await put(world, "s", "one")
    beyond = await open_sse(world, "s", str(Offset(1, 1_000)))
    readers = [await open_sse(world, "s") for _ in range(3)]
    await post(world, "s", "two")
    await settle()
    assert [reader.pushed for reader in readers] == [1, 1, 1]
    assert [sse_data(reader) for reader in readers] == ["onetwo"] * 3
    assert sse_data(beyond) == ""
    await disconnect_all(world, beyond, *readers)


async def test_each_reader_keeps_its_own_cursor() -> None:
    world = await start_node()
    await put(world, "s", "one")
    near = await open_sse(world, "s")
    far = await start_request(world, f"GET {stream_url('s')}?offset=-1&live=sse&cursor={10**15}")
    ahead = int(last_control_event(far)["streamCursor"])
    assert ahead > 10**15 > int(last_control_event(near)["streamCursor"])
    await post(world, "s", "two")
    await settle()
    assert (near.pushed, far.pushed) == (1, 1)
    assert int(last_control_event(far)["streamCursor"]) == ahead
    assert int(last_control_event(near)["streamCursor"]) < 10**15
    await disconnect_all(world, near, far)


@pytest.mark.parametrize("last", ["", "two"])
async def test_close_ends_all_readers(last: str) -> None:
    world = await start_node()
    await put(world, "s", "one")
    readers = [await open_sse(world, "s") for _ in range(3)]
    await post(world, "s", last, "stream-closed: true")
    await settle()
    for reader in readers:
        assert reader.done
        assert (sse_data(reader), last_control_event(reader)["streamClosed"]) == ("one" + last, True)
    assert world.streams.watches.paths == []


async def test_recreated_stream_is_not_sent_to_old_readers() -> None:
    world = await start_node()
    await put(world, "s", "one")
    readers = [await open_sse(world, "s") for _ in range(3)]
    await delete(world, "s")
    await put(world, "s", "another")
    for reader in readers:
        await reader.finish()
        assert sse_data(reader) == "one"


async def test_long_poll_receives_append_without_a_read() -> None:
    world = await start_node()
    await put(world, "s", "one")
    poll = await start_request(world, f"GET {stream_url('s')}?offset=now&live=long-poll")
    reads = record_reads(world)
    await post(world, "s", "two")
    await poll.finish()
    assert (poll.status, b"".join(poll.response_chunks), reads) == (200, b"two", [])


async def test_reader_that_connects_during_delivery_gets_no_duplicates(monkeypatch: pytest.MonkeyPatch) -> None:
    """The late reader has already read the first part of a queued page."""
    monkeypatch.setattr(NotificationQueue, "deliver", lambda _: None)
    world = await start_node()
    await put(world, "s", "one")
    early = await open_sse(world, "s")
    await post(world, "s", "two")
    late = await open_sse(world, "s")
    await post(world, "s", "three")
    monkeypatch.undo()
    await post(world, "s", "four")
    await settle()
    assert [(sse_data(reader), reader.pushed) for reader in (early, late)] == [("onetwothreefour", 1)] * 2
    await disconnect_all(world, early, late)


async def test_stream_recreated_in_one_batch_is_not_pushed() -> None:
    """All streams share the zero offset, so the offset alone does not identify the stream."""
    world = await start_node()
    await put(world, "s", "")
    reader = await open_sse(world, "s")
    deleted = world.streams.submit(Delete("s"))
    created = world.streams.submit(Create("s", "text/plain", None, None, False, b"another", None))
    await deleted
    await created
    await reader.finish()
    assert sse_data(reader) == ""


async def test_large_page_is_not_pushed() -> None:
    world = await start_node()
    await put(world, "s", "one")
    readers = [await open_sse(world, "s") for _ in range(3)]
    large = "x" * (MAX_PAGE_BYTES + 1)
    await post(world, "s", large)
    await settle()
    assert [(sse_data(reader) == "one" + large, reader.pushed) for reader in readers] == [(True, 0)] * 3
    await post(world, "s", "small")
    await settle()
    assert [reader.pushed for reader in readers] == [1] * 3
    await disconnect_all(world, *readers)


async def test_push_resets_keep_alive_timer() -> None:
    world = await start_node()
    await put(world, "s", "one")
    reader = await open_sse(world, "s")
    keepalive_s = Limits().sse_keepalive_s
    await asyncio.sleep(keepalive_s * 0.75)
    await post(world, "s", "two")
    await asyncio.sleep(keepalive_s * 0.75)
    assert sse.KEEP_ALIVE not in reader.response_chunks, "the push should have reset the keep-alive timer"
    await asyncio.sleep(keepalive_s * 0.5)
    assert reader.response_chunks[-1] == sse.KEEP_ALIVE
    await disconnect_all(world, reader)


async def test_readers_of_busy_stream_do_not_read_until_deadline() -> None:
    world = await start_node()
    await put(world, "s", "one")
    readers = [await open_sse(world, "s") for _ in range(10)]
    reads = record_reads(world)
    step_s = Limits().sse_keepalive_s / 2
    appends = int(Limits().sse_lifetime_s / step_s) - 1
    for _ in range(appends):
        await asyncio.sleep(step_s)
        await post(world, "s", ".")
    assert reads == []
    assert not any(reader.ended for reader in readers)
    await asyncio.sleep(1.5 * step_s)
    assert all(reader.ended for reader in readers)
    assert {sse_data(reader) for reader in readers} == {"one" + appends * "."}
    assert world.streams.watches.paths == []


async def test_falls_back_to_send_without_push_extension() -> None:
    world = await start_node()
    await put(world, "s", "one")
    reader = Exchange("GET", stream_url("s").encode() + b"?offset=-1&live=sse", [(b"host", b"h")], [b""])
    reader.supports_push = False
    reader.start(world.app)
    await settle()
    reads = record_reads(world)
    await post(world, "s", "two")
    await settle()
    assert (sse_data(reader), reader.pushed, reads) == ("onetwo", 0, [])
    await disconnect_all(world, reader)


async def test_random_schedule_delivers_all_data_to_every_reader(seed: int) -> None:
    """Readers connect, disconnect, stall and resume during appends, some of which are large."""
    random = Random(seed)
    world = await start_node()
    await put(world, "s", "")
    expected = ""
    number = 0
    readers: list[Exchange] = []
    for _ in range(60):
        match random.choice(("append", "append", "connect", "disconnect", "stall", "resume", "settle", "wait")):
            case "append":
                number += 1
                text = f"{number};" + "x" * random.choice((0, 0, 0, MAX_PAGE_BYTES))
                expected += text
                await post(world, "s", text)
            case "connect" if len(readers) < 8:
                reader = await start_request(world, f"GET {stream_url('s')}?offset=-1&live=sse")
                readers.append(reader)
            case "disconnect" if readers:
                reader = readers.pop(random.randrange(len(readers)))
                reader.resume_reading()
                reader.disconnect()
                await reader.finish()
                complete_events, end, _ = reader.body.rpartition(b"\n\n")  # It may have left during a large event.
                reader.response_chunks = [complete_events, end]
                assert expected.startswith(sse_data(reader))
            case "stall" if readers:
                random.choice(readers).paused = True
            case "resume" if readers:
                random.choice(readers).resume_reading()
            case "wait":
                await asyncio.sleep(random.choice((0.1, 20.0)))
            case "settle":
                await settle()
        readers = [reader for reader in readers if not reader.done]
    for reader in readers:
        reader.resume_reading()
    await settle()
    for reader in readers:
        assert reader.done or sse_data(reader) == expected
    await disconnect_all(world, *(reader for reader in readers if not reader.done))
