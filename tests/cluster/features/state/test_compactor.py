"""Tests that state compaction shrinks streams without changing the rows that readers see."""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_client.state.events import change
from durable_streams_cluster.api.interface import From, OffsetGone, Page
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Overloaded, StorageError, StorageFull
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.features.state import compactor
from durable_streams_cluster.features.state.materialize import Folded
from durable_streams_cluster.features.state.wiring import validate_events
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.service import local, prefix_rewriter, scan
from durable_streams_cluster.storage.kv import Family
from durable_streams_cluster.streams import retention
from durable_streams_cluster.streams.commands import Append, Delete, Fork
from durable_streams_cluster.streams.compaction import TOMBSTONE_RETENTION_MS
from durable_streams_cluster.streams.metadata import StreamMeta
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended
from tests.support.virtual_time_node import SimulatedClock, StallingKv, World, append, content, create, simulate

JSON = "application/json"
PATH = "rooms/1"


class StateWorld(World):
    """A node with the validator and the compactor of the state feature."""

    def __init__(self, policy: str) -> None:
        super().__init__(StallingKv(), Limits(), SimulatedClock(5_000))
        policies = parse_policies(policy)
        self.streams = local.LocalStreams(
            self.driver.group, self.limits, policies=policies, guard=None, validators=[validate_events]
        )
        self.compactor = compactor.Compaction(self.driver.group, policies)


def play(main: Callable[[StateWorld], Awaitable[None]], policy: str = "rooms/ compact-state=2KiB") -> None:
    async def run() -> None:
        world = StateWorld(policy)
        await world.driver.start(world.streams.lifetimes)
        await world.streams.create(replace(create(PATH), content_type=JSON))
        await main(world)

    simulate(run)


def appended(body: bytes) -> Append:
    return replace(append(PATH, body), content_type=JSON)


async def write(world: StateWorld, *events: Any) -> Offset:
    body = ",".join(map(json.dumps, events)).encode()
    outcome = await world.streams.append(appended(body))
    assert isinstance(outcome, Appended)
    return outcome.next_offset


async def compact(world: StateWorld, after_s: float = 61) -> StreamMeta:
    """Advance the clock by ``after_s``, run the compactor once, and return the stream's metadata."""
    await asyncio.sleep(after_s)
    await world.compactor.round()
    found = world.streams.lifetimes.here(PATH)
    assert isinstance(found, tuple)
    return found[1]


async def read(world: StateWorld, at: Offset | From = From.START) -> tuple[dict[str, Any], int]:
    """Return the materialized rows and the number of bytes read."""
    folded, size = Folded(), 0
    while True:
        page = await world.streams.read(PATH, at, 500)
        assert isinstance(page, Page)
        for body in page.bodies:
            size += len(body)
            for _ in folded.take(body):
                pass
        at = page.next
        if page.up_to_date:
            return {each["key"]: each["value"] for each in map(json.loads, folded.events())}, size


def keys_of(world: StateWorld) -> int:
    """Return the number of records in the store."""
    return sum(key[15:16] == b"R" for key, _ in world.kv.scan(Family.DATA, b"S", b"T"))


async def fill(world: StateWorld, count: int = 200) -> list[Offset]:
    """Append ``count`` upserts that cycle through five rows."""
    return [await write(world, change("upsert", "t", str(n % 5), {"n": n, "x": "x" * 50})) for n in range(count)]


def test_what_changed_since_is_left_out_and_all_go_on_from_where_they_are() -> None:
    async def main(world: StateWorld) -> None:
        offsets = await fill(world)
        truth, before = await read(world)
        meta = await compact(world)
        assert meta.base is not None
        assert meta.base.upto == offsets[-2].position, "the last append is never compacted"
        assert (await read(world)) == (truth, meta.stored)
        assert meta.stored < 6 * 150 < before
        assert keys_of(world) == 6
        for number, offset in enumerate(offsets):
            rest = (await read(world, offset))[0]
            assert rest == {key: value for key, value in truth.items() if value["n"] > number}

    play(main)


def test_it_is_done_again_when_there_is_as_much_new(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: StateWorld) -> None:
        monkeypatch.setattr(prefix_rewriter, "PART_APPENDS", 2)
        await fill(world)
        first = await compact(world)
        assert await compact(world) == first, "there is no new data"
        await fill(world, 10)
        assert (await compact(world)).base == first.base, "the new data is below the threshold"
        await fill(world, 50)
        truth, _ = await read(world)
        second = await compact(world)
        assert second.base is not None
        assert second.base != first.base
        assert second.draft is None
        assert (await read(world)) == (truth, second.stored)
        assert keys_of(world) == 6

    play(main)


def test_what_is_younger_than_a_minute_is_left_alone() -> None:
    async def main(world: StateWorld) -> None:
        await fill(world)
        assert (await compact(world, after_s=50)).base is None
        await fill(world, 20)
        meta = await compact(world, after_s=15)
        assert meta.base is not None
        assert keys_of(world) == 5 + 20

    play(main)


def test_a_deletion_is_forgotten_after_a_day() -> None:
    async def main(world: StateWorld) -> None:
        offsets = [await write(world, change("insert", "t", "gone", {}))]
        offsets += [await write(world, change("delete", "t", "gone")), *await fill(world)]
        await compact(world)
        await fill(world)
        assert b'"gone"' in await content(world, PATH), "a reader may still resume from before the deletion"
        await compact(world, TOMBSTONE_RETENTION_MS / 1000)
        assert b'"gone"' not in await content(world, PATH)
        begins = (await world.streams.head(PATH)).first_offset  # type: ignore[union-attr]
        assert await world.streams.read(PATH, offsets[0]) == OffsetGone(begins)
        assert (await read(world, begins))[0] == (await read(world))[0]
        assert len((await read(world))[0]) == 5

    play(main)


@pytest.mark.parametrize("first_operation", ["insert", "delete"])
def test_rows_that_come_and_go_leave_nothing_behind(first_operation: str) -> None:
    async def main(world: StateWorld) -> None:
        await write(world, change(first_operation, "t", "1", {}))  # type: ignore[arg-type]
        await fill(world, 30)
        await compact(world)
        left = []
        for day in range(6):
            for number in range(40):
                await write(world, change("insert", "t", f"{day} {number}", {"x": "x" * 50}))
                await write(world, change("delete", "t", f"{day} {number}"))
            await fill(world, 5)
            await compact(world, TOMBSTONE_RETENTION_MS / 1000 + 100)
            left.append((await content(world, PATH)).count(b'"delete"'))
        assert max(left) <= 80, "at most two days of deletions are kept"
        assert len((await read(world))[0]) == 5

    play(main)


def test_a_store_that_cannot_be_read_ends_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: StateWorld) -> None:
        await fill(world)

        def broken(*_: object) -> None:
            raise StorageError("a block is corrupt")

        monkeypatch.setattr(scan.read, "records", broken)
        await asyncio.sleep(61)
        with pytest.raises(StorageError):
            await world.compactor.round()

    play(main)


def test_a_few_rows_are_learned_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: StateWorld) -> None:
        monkeypatch.setattr(compactor, "MAX_INDEX_BYTES", 20_000)
        for number in range(100):
            await write(world, change("insert", "t", str(number), {"x": "x" * 50}))
        truth, _ = await read(world)
        meta = await compact(world)
        assert meta.base is not None
        assert keys_of(world) == 100
        assert (await read(world))[0] == truth

    play(main)


def test_what_is_no_event_stays() -> None:
    async def main(world: StateWorld) -> None:
        await write(world, {"say": "hi"}, change("upsert", "t", "1", {"n": 0, "x": ""}))
        await fill(world)
        await compact(world)
        assert (await content(world, PATH)).startswith(b'{"say": "hi"}{"type"')

    play(main)


@pytest.mark.parametrize("interference", ["delete", "fork", "leadership lost", "disk full"])
def test_whoever_changes_the_stream_meanwhile_ends_it(
    interference: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main(world: StateWorld) -> None:
        monkeypatch.setattr(prefix_rewriter, "PART_APPENDS", 1)
        await fill(world)
        truth, _ = await read(world)
        propose, seen = world.driver.group.propose, list[Any]()

        def meddling(command: Any, size: int) -> Any:
            seen.append(command)
            if len(seen) == 3:
                match interference:
                    case "delete":
                        propose(Delete(PATH), 1)
                    case "fork":
                        propose(replace(create("rooms/2", fork=Fork(PATH, None, 0)), content_type=JSON), 1)
                    case "leadership lost":
                        monkeypatch.setattr(Replica, "is_active_leader", False)
                    case _:
                        raise StorageFull("the disk is almost full")
            return propose(command, size)

        monkeypatch.setattr(world.driver.group, "propose", meddling)
        with caplog.at_level(logging.INFO):
            await asyncio.sleep(61)
            await world.compactor.round()
        monkeypatch.undo()
        aborted = [record for record in caplog.records if record.message == "state compaction aborted"]
        assert [vars(record)["fields"]["path"] for record in aborted] == [PATH]
        if interference == "delete":
            assert keys_of(world) == 0
            return
        assert (await read(world))[0] == truth
        assert (await compact(world)).draft is None, "the unfinished compaction is discarded"
        assert keys_of(world) == (200 if interference == "fork" else 6)

    play(main)


def test_a_busy_node_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: StateWorld) -> None:
        await fill(world)
        propose, refused = world.driver.group.propose, [3]

        def busy(command: Any, size: int) -> Any:
            if refused[0]:
                refused[0] -= 1
                raise Overloaded("too many writes in flight")
            return propose(command, size)

        monkeypatch.setattr(world.driver.group, "propose", busy)
        assert (await compact(world)).base is not None

    play(main)


DIGITS = "1" * 5000
"""A number that exceeds Python's limit for converting a string to an integer."""


@pytest.mark.parametrize(
    "unusual",
    [
        f'{{"type":"t","key":"odd","value":{DIGITS},"headers":{{"operation":"upsert"}}}}',
        f'{{"type":"t","key":"odd","value":[{DIGITS}],"headers":{{"operation":"upsert"}}}}',
        f'{{"type":"t","key":"odd","value":{{"a":{DIGITS},"b":"\\ud83d"}},"headers":{{"operation":"upsert"}}}}',
        f'{{"type":"t","key":"odd","value":{"[" * 900}{"]" * 900},"headers":{{"operation":"upsert"}}}}',
        '{"type":"t","key":"odd","value":{},"headers":{"operation":"upsert","control":"reset"}}',
        '{"type":"","key":"t0","headers":{"operation":"delete"}},{"type":"t","key":"","headers":{"operation":"delete"}}',
        ",".join(["1"] * 100_000),
    ],
)
def test_whatever_is_in_a_stream_its_rows_stay(unusual: str) -> None:
    async def main(world: StateWorld) -> None:
        await fill(world)
        assert isinstance(await world.streams.append(appended(unusual.encode())), Appended)
        await fill(world)
        page = await world.streams.read(PATH, From.START)
        assert isinstance(page, Page)
        assert (await compact(world)).base is not None
        assert world.compactor.puzzled == 0
        after = await world.streams.read(PATH, From.START)
        assert isinstance(after, Page)
        assert after.size < page.size
        assert rows_of(after) == rows_of(page)

    play(main)


def rows_of(page: Page) -> dict[bytes, bytes]:
    folded = Folded()
    for body in page.bodies:
        for _ in folded.take(body):
            pass
    return {event[:30]: event for event in folded.events()}


@pytest.mark.parametrize(
    "policy", ["* compact-state=2KiB, rooms/ event-offsets=off", "rooms/ compact-state=4MiB, rooms/1 ttl=1d"]
)
def test_the_longest_prefix_decides_alone(policy: str) -> None:
    async def main(world: StateWorld) -> None:
        assert (await compact(world)).base is None, "the stream is empty"
        await fill(world)
        assert (await compact(world)).base is None

    play(main, policy)


def test_a_fork_of_it_is_trimmed_and_read_like_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: StateWorld) -> None:
        await fill(world)
        await compact(world)
        await fill(world)
        await world.streams.create(replace(create("forks/1", fork=Fork(PATH, None, 0)), content_type=JSON))
        monkeypatch.setattr(local, "FIRST_RECORDS", 1)
        reading = asyncio.ensure_future(world.streams.read("forks/1", From.START))
        await asyncio.sleep(0)
        page = await reading
        assert isinstance(page, Page)
        assert len(page.bodies) == 6 + 200
        await asyncio.sleep(61)
        await world.streams.retention.round()
        assert (await world.streams.head("forks/1")).first_offset == page.next  # type: ignore[union-attr]
        reading = asyncio.ensure_future(world.streams.read(PATH, From.START))
        await asyncio.sleep(0)
        await asyncio.gather(
            world.driver.group.propose(Delete("forks/1"), 1), world.driver.group.propose(Delete(PATH), 1)
        )
        assert isinstance(await reading, Page), "a read in flight completes despite the deletion"

    play(main, "rooms/ compact-state=2KiB, forks/ retain-age=60s")


def test_what_does_not_grow_is_not_looked_at_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main(world: StateWorld) -> None:
        await write(world, change("insert", "t", "1", {"x": "x" * 5000}))
        await compact(world)
        monkeypatch.setattr(retention, "cut_by_age", None)
        assert (await compact(world)).base is None

    play(main)


def test_other_streams_are_left_alone() -> None:
    async def main(world: StateWorld) -> None:
        await fill(world)
        assert (await compact(world)).base is None

    play(main, "halls/ compact-state=2KiB")


@pytest.mark.parametrize(
    ("event", "message"),
    [
        ({"say": "hi"}, "missing required field `headers` - at `$[1]`"),
        ({"headers": {"operation": "merge"}, "type": "t", "key": "1"}, "'merge' - at `$[1].headers.operation`"),
        ({"headers": {"operation": "insert"}, "type": "t"}, "`type` and `key` are required - at `$[1]`"),
        ({"headers": {}}, "missing `operation` or `control` - at `$[1].headers`"),
        (
            {"headers": {"operation": "insert"}, "type": "t", "key": "1"},
            "row value must be an object - at `$[1].value`",
        ),
        ({"headers": {"operation": "upsert"}, "type": "t", "key": "\ud83d", "value": 5}, "JSON is malformed"),
        ({"headers": {"operation": None, "control": "reset"}}, "at `$[1].headers.operation`"),
    ],
)
def test_a_stream_may_take_events_only(event: Any, message: str) -> None:
    async def main(world: StateWorld) -> None:
        good = change("insert", "t", "1", {}, headers={"txid": "x", "more": 1})
        before = await write(world, good, {"headers": {"control": "reset"}})
        with pytest.raises(BadRequest) as refused:
            await write(world, good, event)
        assert message in str(refused.value)
        assert (await world.streams.head(PATH)).next_offset == before  # type: ignore[union-attr]
        await world.streams.create(create("rooms/text"))
        assert isinstance(await world.streams.append(append("rooms/text", b"anything")), Appended)

    play(main, "rooms/ validate-state-events=on")


def test_a_stream_that_is_forked_and_deleted_meanwhile() -> None:
    async def main(world: StateWorld) -> None:
        for turns in (0, 1, 2, 3, 5, 8, 12, 20, 40):
            path = f"rooms/{turns + 2}"
            await world.streams.create(replace(create(path), content_type=JSON))
            for number in range(60):
                event = json.dumps(change("upsert", "t", f"{number % 3}", "x" * 3_000)).encode()
                await world.streams.append(replace(append(path, event), content_type=JSON))
            await asyncio.sleep(61)
            compacting = asyncio.ensure_future(world.compactor.round())
            for _ in range(turns):
                await asyncio.sleep(0)
            await world.streams.create(replace(create(f"fork/{turns}"), content_type=None, fork=Fork(path, START, 0)))
            await world.streams.delete(Delete(path))
            await compacting
        assert world.compactor.puzzled == 0

    play(main)
