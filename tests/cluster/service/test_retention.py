"""Prefix policies on a running node (default TTLs, size limits and retention), and stream listing."""

import asyncio
from dataclasses import replace

import pytest

from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page, StreamInfo
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.service import scan
from durable_streams_cluster.service.retention import RetentionManager
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams.commands import Compact, CompactedRecord, Delete, Fork, Trim
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.offsets import START
from durable_streams_cluster.streams.outcomes import Appended, Created, NotFound, StreamFull, Trimmed
from tests.support.virtual_time_node import (
    StallingKv,
    World,
    append,
    content,
    create,
    simulate,
    start_node,
    stream_exists,
)

pytestmark = pytest.mark.loop("virtual")


async def head_position(world: World, path: str) -> int:
    meta = await world.streams.head(path)
    assert isinstance(meta, StreamInfo)
    return meta.first_offset.position


def count_records(world: World) -> int:
    """Return the number of records in the store."""
    return sum(key[15:16] == b"R" for key, _ in world.kv.scan(ColumnFamily.DATA, b"S", b"T"))


async def test_prefix_policy_sets_default_ttl_and_size_limit() -> None:
    world = await start_node(prefixes="tmp/ ttl=60s max-bytes=10")
    created = await world.streams.submit(create("tmp/a"))
    assert isinstance(created, Created)
    assert created.ttl_s == 60
    repeated = await world.streams.submit(create("tmp/a"))
    assert isinstance(repeated, Created), "the request is identical"
    explicit = await world.streams.submit(create("tmp/b", ttl_s=5))
    other = await world.streams.submit(create("keep/a"))
    assert isinstance(explicit, Created)
    assert isinstance(other, Created)
    assert (explicit.ttl_s, other.ttl_s) == (5, None)
    assert await world.streams.submit(append("tmp/b", b"x" * 11)) == StreamFull(10)
    await asyncio.sleep(61)
    assert not await stream_exists(world, "tmp/a")
    assert await stream_exists(world, "keep/a")


async def test_trims_by_size_and_reads_from_new_head() -> None:
    world = await start_node(prefixes="logs/ retain-bytes=100")
    await world.streams.submit(create("logs/a"))
    ends = []
    for number in range(30):
        outcome = await world.streams.submit(append("logs/a", b"%010d" % number))
        assert isinstance(outcome, Appended)
        ends.append(outcome.next_offset)
    await world.streams.retention.run_round()
    assert await head_position(world, "logs/a") == 200
    assert count_records(world) == 10
    page = await world.streams.read("logs/a", OffsetSentinel.START)
    assert isinstance(page, Page)
    assert (page.start, page.bodies[0]) == (ends[19], b"%010d" % 20)
    assert await world.streams.read("logs/a", ends[19]) == page
    for trimmed_offset in (START, ends[0], ends[18]):
        assert await world.streams.read("logs/a", trimmed_offset) == OffsetGone(ends[19])


async def test_scan_trims_streams_that_predate_the_policy() -> None:
    world = await start_node()
    for number in range(7):
        await world.streams.submit(create(f"logs/{number}"))
        for _ in range(4):
            await world.streams.submit(append(f"logs/{number}", b"0123456789"))
    await world.streams.submit(create("other"))
    await world.streams.submit(append("other", b"x" * 100))
    world.driver._ready_loop.stop()
    world = await start_node(world.kv, prefixes="logs/ retain-bytes=10, logs/6 retain-bytes=20, absent/ retain-age=1s")
    original = scan.STREAMS_PER_ROUND
    scan.STREAMS_PER_ROUND = 3
    try:
        for _ in range(6):
            await world.streams.retention.run_round()
    finally:
        scan.STREAMS_PER_ROUND = original
    assert [await head_position(world, f"logs/{number}") for number in range(7)] == [30] * 6 + [20]
    assert await head_position(world, "other") == 0


@pytest.mark.parametrize(
    ("policy", "age_s", "is_backlog"),
    [("retain-bytes=10", 0, True), ("retain-age=60s", 70, True), ("retain-age=60s", 61, False)],
)
async def test_full_batch_with_overdue_trims_is_a_backlog(
    policy: str, age_s: int, is_backlog: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.retention.STREAMS_PER_ROUND", 2)
    world = await start_node(prefixes=f"logs/ {policy}")
    for path in ("logs/a", "logs/b"):
        await world.streams.submit(create(path))
        for _ in range(4):
            await world.streams.submit(append(path, b"0123456789"))
    world.streams.retention._trim_queue.clear()  # Appends through other nodes are not queued.
    await asyncio.sleep(age_s)
    assert await world.streams.retention.run_round() is is_backlog
    assert await head_position(world, "logs/a") > 0
    assert not await world.streams.retention.run_round()


async def test_busy_stream_does_not_speed_up_scan_of_idle_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.retention.STREAMS_PER_ROUND", 2)
    monkeypatch.setattr(scan, "STREAMS_PER_ROUND", 2)
    world = await start_node(prefixes="logs/ retain-bytes=10")
    for name in "abcdef":
        await world.streams.submit(create(f"logs/{name}"))
    for _ in range(3):
        head = await head_position(world, "logs/a")
        for _ in range(4):
            await world.streams.submit(append("logs/a", b"0123456789"))
        assert not await world.streams.retention.run_round()
        assert await head_position(world, "logs/a") > head


async def test_trim_queue_longer_than_a_batch_is_a_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.retention.STREAMS_PER_ROUND", 2)
    monkeypatch.setattr(scan, "STREAMS_PER_ROUND", 2)
    world = await start_node(prefixes="logs/ retain-bytes=10")
    for name in "abcdefg":
        await world.streams.submit(create(f"logs/{name}"))
    for name in "efg" * 4:
        await world.streams.submit(append(f"logs/{name}", b"0123456789"))
    assert await world.streams.retention.run_round()
    assert not await world.streams.retention.run_round()
    assert await head_position(world, "logs/g") > 0


async def test_trims_by_age() -> None:
    world = await start_node(prefixes="logs/ retain-age=60s")
    await world.streams.submit(create("logs/a"))
    for number in range(100):
        await world.streams.submit(append("logs/a", b"%02d" % number))
        await asyncio.sleep(1)
    await world.streams.retention.run_round()
    retained = await content(world, "logs/a")
    assert retained == b"".join(b"%02d" % number for number in range(40, 100))
    await asyncio.sleep(100)
    await world.streams.retention.run_round()
    assert await content(world, "logs/a") == b""


def test_idle_node_trims_by_age_across_restarts() -> None:
    """Cluster time survives a restart only through the log, so it must be logged even if no stream has a TTL."""
    kv = StallingKv()

    async def run_once() -> int:
        world = await start_node(kv, prefixes="logs/ retain-age=60s")
        if await world.streams.head("logs/a") == NotFound():
            await world.streams.submit(create("logs/a"))
            await world.streams.submit(append("logs/a"))
        await asyncio.sleep(25)
        await world.streams.retention.run_round()
        await world.driver.drain()
        return await head_position(world, "logs/a")

    assert [simulate(run_once) for _ in range(3)] == [0, 0, 1]


class LookupCounter:
    """A counter of append time lookups, which asserts that the event loop runs between them."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
        self.lookups = self.loop_iterations = 0
        view = world.driver.group.view
        lookup = view.end_and_time

        def counted(ref: StreamRef, position: int) -> tuple[int, int] | None:
            self.lookups += 1
            assert self.loop_iterations == self.lookups - 1, "the event loop did not run since the previous lookup"
            asyncio.get_running_loop().call_soon(self.count_iteration)
            return lookup(ref, position)

        monkeypatch.setattr(view, "end_and_time", counted)

    def count_iteration(self) -> None:
        self.loop_iterations += 1


async def test_age_search_uses_few_lookups_and_yields_after_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each lookup reads a whole append, which can be 16 MiB."""
    world = await start_node(prefixes="logs/ retain-age=100s")
    await world.streams.submit(create("logs/empty"))
    await world.streams.submit(create("logs/a"))
    for number in range(64):
        await world.streams.submit(append("logs/a", b"%02d" % number))
        await asyncio.sleep(1)
    counter = LookupCounter(world, monkeypatch)
    for _ in range(10):
        await world.streams.retention.run_round()
    assert counter.lookups == 1, "the time of the oldest append is cached"
    await asyncio.sleep(37)
    await world.streams.retention.run_round()
    assert await head_position(world, "logs/a") == 2
    assert counter.lookups <= 10
    await world.streams.retention.run_round()
    lookups = counter.lookups
    await asyncio.sleep(1)
    await world.streams.retention.run_round()
    assert await head_position(world, "logs/a") == 4
    assert counter.lookups <= lookups + 8, "only one append is due for trimming"


async def test_age_search_tolerates_concurrent_delete(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node(prefixes="logs/ retain-age=1s")
    await world.streams.submit(create("logs/a"))
    for number in range(64):
        await world.streams.submit(append("logs/a", b"%02d" % number))
    await asyncio.sleep(2)
    LookupCounter(world, monkeypatch)
    for iterations in range(8):
        trimming = asyncio.ensure_future(world.streams.retention.run_round())
        for _ in range(iterations):
            await asyncio.sleep(0)
        await world.streams.submit(Delete("logs/a"))
        await trimming
        await world.streams.submit(create("logs/a"))
        for number in range(64):
            await world.streams.submit(append("logs/a", b"%02d" % number))
        await asyncio.sleep(2)


async def test_age_search_tolerates_concurrent_soft_delete() -> None:
    """The soft delete frees the records that no fork needs, while the stream's metadata remains."""
    world = await start_node(prefixes="logs/ retain-age=1s")
    for iterations in range(8):
        path = f"logs/{iterations}"
        await world.streams.submit(create(path))
        await world.streams.submit(create(f"fork/{iterations}", fork=Fork(path, START, 0)))
        for number in range(64):
            await world.streams.submit(append(path, b"%02d" % number))
        await asyncio.sleep(2)
        trimming = asyncio.ensure_future(world.streams.retention.run_round())
        for _ in range(iterations):
            await asyncio.sleep(0)
        await world.streams.submit(Delete(path))
        await trimming
    assert count_records(world) == 0


async def test_queues_only_oversized_streams() -> None:
    world = await start_node(prefixes="logs/ retain-bytes=100")
    for number in range(20):
        await world.streams.submit(create(f"logs/{number}"))
        await world.streams.submit(append(f"logs/{number}", b"x" * 110))
        await world.streams.submit(append(f"logs/absent-{number}", b"x" * 110))
    assert not world.streams.retention._trim_queue
    await world.streams.submit(append("logs/3", b"x"))
    assert list(world.streams.retention._trim_queue) == ["logs/3"]


async def test_follower_queues_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower never trims, so it would never drain the queue."""
    world = await start_node(prefixes="logs/ retain-bytes=100")
    await world.streams.submit(create("logs/a"))
    for size in (110, 1):
        await world.streams.submit(append("logs/a", bytes(size)))
    assert world.streams.retention._trim_queue
    world.streams.retention._trim_queue.clear()
    monkeypatch.setattr(Replica, "is_active_leader", False)
    world.streams.retention.on_append("logs/a")
    assert not world.streams.retention._trim_queue


async def test_trim_does_not_affect_recreated_stream() -> None:
    world = await start_node(prefixes="logs/ retain-bytes=10")
    for _ in range(2):
        await world.streams.submit(create("logs/a"))
        for _ in range(5):
            await world.streams.submit(append("logs/a", b"0123456789"))
        trimming = asyncio.ensure_future(world.streams.retention.run_round())
        deleting = asyncio.ensure_future(world.streams.submit(Delete("logs/a")))
        creating = asyncio.ensure_future(world.streams.submit(create("logs/a")))
        await asyncio.gather(trimming, deleting, creating)
        assert await head_position(world, "logs/a") == 0
        await world.streams.submit(Delete("logs/a"))


async def test_retries_trim_after_overload() -> None:
    world = await start_node(limits=replace(Limits(), max_pending_proposals=1), prefixes="logs/ retain-bytes=10")
    await world.streams.submit(create("logs/a"))
    for _ in range(5):
        await world.streams.submit(append("logs/a", b"0123456789"))
    world.disk.hold = True
    waiting = asyncio.ensure_future(world.streams.submit(create("b")))
    await asyncio.sleep(0)
    await world.streams.retention.run_round()
    world.disk.release()
    await waiting
    assert await head_position(world, "logs/a") == 0
    await world.streams.retention.run_round()
    assert await head_position(world, "logs/a") == 40


async def test_does_nothing_without_retention_policy() -> None:
    world = await start_node(prefixes="tmp/ ttl=5s")
    idle = RetentionManager(world.driver.group, parse_policies("tmp/ ttl=5s"), world.streams.inherited)
    idle.on_append("tmp/a")
    await idle.run_round()
    assert not idle._trim_queue


async def test_list_is_sorted_and_omits_deleted_and_expired_streams() -> None:
    world = await start_node()
    for path in ("b", "a/2", "a", "a/10", "a.b", "ä", "z/x", "gone", "due"):
        await world.streams.submit(create(path, ttl_s=5 if path == "due" else None))
    await world.streams.submit(Delete("gone"))
    await world.streams.submit(append("a/2", b"xy"))
    await asyncio.sleep(6)
    all_streams = (await world.streams.list_streams("", "", 100)).streams
    assert [info.path for info in all_streams] == ["a", "a.b", "a/10", "a/2", "b", "z/x", "ä"]
    assert [info.path for info in (await world.streams.list_streams("a/", "", 100)).streams] == ["a/10", "a/2"]
    assert [info.path for info in (await world.streams.list_streams("a", "a", 100)).streams] == [
        "a.b",
        "a/10",
        "a/2",
    ]
    assert [info.path for info in (await world.streams.list_streams("a", "a.b", 1)).streams] == ["a/10"]
    assert (await world.streams.list_streams("a", "b", 5)).streams == []
    assert (await world.streams.list_streams("nothing", "", 5)).streams == []
    paged = []
    after = ""
    while page := (await world.streams.list_streams("", after, 2)).streams:
        paged += page
        after = page[-1].path
    assert paged == all_streams
    listed = all_streams[3]
    assert (all_streams[2].next_offset, all_streams[2].size_bytes, listed.size_bytes) == (START, 0, 2)
    assert listed.next_offset.position == 2


async def test_list_continues_past_many_expired_streams() -> None:
    world = await start_node()
    for number in range(350):
        await world.streams.submit(create(f"s/{number:04d}", ttl_s=5 if number < 330 else None))
    await asyncio.sleep(6)
    assert [info.path for info in (await world.streams.list_streams("s/", "", 10)).streams] == [
        f"s/{number:04d}" for number in range(330, 340)
    ]


async def test_client_cannot_trim_compacted_state() -> None:
    world = await start_node(prefixes="state/ compact-state=1MiB")
    for command in (create("s"), append("s", b"ab"), append("s", b"cd"), append("s", b"ef"), create("state/s")):
        await world.streams.submit(command)
    await world.driver.group.propose(Compact("s", 1, 0, (CompactedRecord(4, b"cd"),), 4), 0)
    with pytest.raises(BadRequest, match="compact-state enabled"):
        await world.streams.submit(Trim("state/s", None, 0))
    with pytest.raises(BadRequest, match="inside compacted data"):
        await world.streams.submit(Trim("s", None, 2, generation=1))
    assert isinstance(await world.streams.submit(Trim("s", None, 4, generation=1)), Trimmed)
    assert count_records(world) == 1
