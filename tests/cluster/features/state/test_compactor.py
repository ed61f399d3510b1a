"""Tests that state compaction shrinks streams without changing the rows that readers see."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_client.state.events import build_change
from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page, Since
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Overloaded, StorageError, StorageFull
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.driver.handle import COMMAND_OVERHEAD_BYTES
from durable_streams_cluster.features.state import compactor
from durable_streams_cluster.features.state.materialize import MAX_LENIENT_BYTES, MaterializedRows
from durable_streams_cluster.features.state.wiring import validate_events
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.service import local, prefix_rewriter, scan
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams.commands import Append, Compact, Delete, Fork, ReplaceMetadata, Trim
from durable_streams_cluster.streams.compaction import TOMBSTONE_RETENTION_MS
from durable_streams_cluster.streams.metadata import StreamMeta
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.support.packing import pack
from tests.support.virtual_time_node import SimulatedClock, StallingKv, World, append, content, create

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

JSON = "application/json"
PATH = "rooms/1"


class StateWorld(World):
    """A node with the validator and the compactor of the state feature."""

    def __init__(self, policy: str) -> None:
        super().__init__(StallingKv(), Limits(), SimulatedClock(5_000))
        policies = parse_policies(policy)
        self.streams = local.LocalStreamService(
            self.driver.group,
            self.limits,
            policies=policies,
            authenticator=None,
            validators=[validate_events],
            shards=SingleShardCalls(),
        )
        self.compactor = compactor.StateCompactor(self.driver.group, policies, self.streams.cold, 1 << 20)

    async def compact_due_streams(self) -> None:
        await self.compactor.scan()
        while not self.compactor.queue.is_idle:  # noqa: ASYNC110  # Virtual time.
            await asyncio.sleep(0.01)


@asynccontextmanager
async def running_compactor(policy: str = "rooms/ compact-state=2KiB") -> AsyncIterator[StateWorld]:
    world = StateWorld(policy)
    await world.driver.start(world.streams.leader_hooks)
    await world.streams.submit(replace(create(PATH), content_type=JSON))
    task = asyncio.ensure_future(world.compactor.queue.run())
    yield world
    task.cancel()


def json_append(body: bytes) -> Append:
    return replace(append(PATH, body), content_type=JSON)


async def write(world: StateWorld, *events: Any) -> Offset:
    body = ",".join(map(json.dumps, events)).encode()
    outcome = await world.streams.submit(json_append(body))
    assert isinstance(outcome, Appended)
    return outcome.next_offset


async def compact(world: StateWorld, after_s: float = 61) -> StreamMeta:
    """Advance the clock by ``after_s``, run the compactor once, and return the stream's metadata."""
    await asyncio.sleep(after_s)
    await world.compact_due_streams()
    stream = world.streams.expiry.lookup_local(PATH)
    assert isinstance(stream, tuple)
    return stream[1]


async def read(world: StateWorld, at: Offset | OffsetSentinel = OffsetSentinel.START) -> tuple[dict[str, Any], int]:
    """Return the materialized rows and the number of bytes read."""
    rows = MaterializedRows()
    size = 0
    while True:
        page = await world.streams.read(PATH, at, 500)
        assert isinstance(page, Page)
        for body in page.bodies:
            size += len(body)
            for _ in rows.apply(body):
                pass
        at = page.next
        if page.up_to_date:
            return {event["key"]: event["value"] for event in map(json.loads, rows.events())}, size


def count_records(world: StateWorld) -> int:
    """Return the number of records and blocks in the store."""
    return sum(key[15:16] in (b"R", b"X") for key, _ in world.kv.scan(ColumnFamily.DATA, b"S", b"T"))


async def fill(world: StateWorld, count: int = 200) -> list[Offset]:
    """Append ``count`` upserts that cycle through five rows."""
    return [await write(world, build_change("upsert", "t", str(n % 5), {"n": n, "x": "x" * 50})) for n in range(count)]


@pytest.mark.parametrize("is_packed", [False, True])
async def test_drops_superseded_events_and_keeps_offsets_valid(is_packed: bool) -> None:
    async with running_compactor() as world:
        offsets = await fill(world)
        expected, before = await read(world)
        if is_packed:
            await pack(world.driver.group, PATH)
        meta = await compact(world)
        assert meta.compacted_prefix is not None
        assert meta.compacted_prefix.upto == offsets[-1].position
        assert (await read(world)) == (expected, meta.own_data_bytes)
        assert meta.own_data_bytes < 6 * 150 < before
        assert count_records(world) == 5
        for number, offset in enumerate(offsets):
            remaining_rows = (await read(world, offset))[0]
            assert remaining_rows == {key: value for key, value in expected.items() if value["n"] > number}


async def test_compacts_again_after_enough_new_data(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_compactor() as world:
        monkeypatch.setattr(prefix_rewriter, "PART_RECORDS", 2)
        await fill(world)
        first = await compact(world)
        assert await compact(world) == first, "there is no new data"
        await fill(world, 10)
        assert (await compact(world)).compacted_prefix == first.compacted_prefix, "the new data is below the threshold"
        await fill(world, 50)
        expected, _ = await read(world)
        second = await compact(world)
        assert second.compacted_prefix is not None
        assert second.compacted_prefix != first.compacted_prefix
        assert second.draft is None
        assert (await read(world)) == (expected, second.own_data_bytes)
        assert count_records(world) == 5


async def test_keeps_events_younger_than_one_minute() -> None:
    async with running_compactor() as world:
        await fill(world)
        assert (await compact(world, after_s=50)).compacted_prefix is None
        await fill(world, 20)
        meta = await compact(world, after_s=15)
        assert meta.compacted_prefix is not None
        assert count_records(world) == 5 + 20


async def test_drops_deletion_after_one_day() -> None:
    async with running_compactor() as world:
        offsets = [await write(world, build_change("insert", "t", "gone", {}))]
        offsets += [await write(world, build_change("delete", "t", "gone")), *await fill(world)]
        await compact(world)
        await fill(world)
        assert b'"gone"' in await content(world, PATH), "a reader may still resume from before the deletion"
        await compact(world, TOMBSTONE_RETENTION_MS / 1000)
        assert b'"gone"' not in await content(world, PATH)
        first_offset = (await world.streams.head(PATH)).first_offset  # type: ignore[union-attr]
        assert await world.streams.read(PATH, offsets[0]) == OffsetGone(first_offset)
        assert (await read(world, first_offset))[0] == (await read(world))[0]
        assert len((await read(world))[0]) == 5


@pytest.mark.parametrize("first_operation", ["insert", "delete"])
async def test_deleted_rows_do_not_accumulate(first_operation: str) -> None:
    async with running_compactor() as world:
        await write(world, build_change(first_operation, "t", "1", {}))  # type: ignore[arg-type]
        await fill(world, 30)
        await compact(world)
        deletion_counts = []
        for day in range(6):
            for number in range(40):
                await write(world, build_change("insert", "t", f"{day} {number}", {"x": "x" * 50}))
                await write(world, build_change("delete", "t", f"{day} {number}"))
            await fill(world, 5)
            await compact(world, TOMBSTONE_RETENTION_MS / 1000 + 100)
            deletion_counts.append((await content(world, PATH)).count(b'"delete"'))
        assert max(deletion_counts) <= 80, "at most two days of deletions are kept"
        assert len((await read(world))[0]) == 5


async def test_storage_error_stops_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_compactor() as world:
        await fill(world)

        def fail_read(*_: object) -> None:
            raise StorageError("a block is corrupt")

        monkeypatch.setattr(scan.read, "records", fail_read)
        await asyncio.sleep(61)
        await world.compact_due_streams()
        assert [type(error) for error in world.fatal] == [StorageError]


async def test_compacts_in_several_passes_if_rows_exceed_index_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_compactor() as world:
        monkeypatch.setattr(world.compactor, "_max_index_bytes", 1_000)
        for number in range(300):
            await write(world, build_change("upsert", "t", str(number % 100), {"n": number, "x": "x" * 50}))
        expected, _ = await read(world)
        meta = await compact(world)
        assert 0 < meta.own_start < meta.tail / 3
        for _ in range(20):
            await compact(world)
        assert count_records(world) <= 115
        assert (await read(world))[0] == expected


async def test_keeps_non_event_messages() -> None:
    async with running_compactor() as world:
        await write(world, {"say": "hi"}, build_change("upsert", "t", "1", {"n": 0, "x": ""}))
        await fill(world)
        await compact(world)
        assert (await content(world, PATH)).startswith(b'{"say": "hi"}{"type"')


@pytest.mark.parametrize("interference", ["delete", "fork", "leadership lost", "disk full"])
async def test_interference_aborts_compaction(
    interference: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with running_compactor() as world:
        monkeypatch.setattr(prefix_rewriter, "PART_RECORDS", 1)
        await fill(world)
        expected, _ = await read(world)
        propose = world.driver.group.propose
        proposals = list[Any]()

        def propose_with_interference(command: Any, size: int = COMMAND_OVERHEAD_BYTES) -> Any:
            proposals.append(command)
            if len(proposals) == 3:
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

        monkeypatch.setattr(world.driver.group, "propose", propose_with_interference)
        with caplog.at_level(logging.INFO):
            await asyncio.sleep(61)
            await world.compact_due_streams()
        monkeypatch.undo()
        aborted = [record for record in caplog.records if record.message == "background task postponed"]
        assert [vars(record)["fields"]["path"] for record in aborted] == [PATH]
        if interference == "delete":
            assert count_records(world) == 0
            return
        assert (await read(world))[0] == expected
        assert (await compact(world)).draft is None, "the unfinished compaction is discarded"
        assert count_records(world) == (200 if interference == "fork" else 5)


async def test_retries_proposal_when_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_compactor() as world:
        await fill(world)
        propose = world.driver.group.propose
        rejections_left = [3]

        def propose_when_overloaded(command: Any, size: int = COMMAND_OVERHEAD_BYTES) -> Any:
            if rejections_left[0]:
                rejections_left[0] -= 1
                raise Overloaded(Limit.WRITES, "too many writes in flight")
            return propose(command, size)

        monkeypatch.setattr(world.driver.group, "propose", propose_when_overloaded)
        assert (await compact(world)).compacted_prefix is not None


HUGE_NUMBER = "1" * 5000
"""A number that exceeds Python's limit for converting a string to an integer."""


@pytest.mark.parametrize(
    "unusual",
    [
        f'{{"type":"t","key":"odd","value":{HUGE_NUMBER},"headers":{{"operation":"upsert"}}}}',
        f'{{"type":"t","key":"odd","value":[{HUGE_NUMBER}],"headers":{{"operation":"upsert"}}}}',
        f'{{"type":"t","key":"odd","value":{{"a":{HUGE_NUMBER},"b":"\\ud83d"}},"headers":{{"operation":"upsert"}}}}',
        f'{{"type":"t","key":"odd","value":{"[" * 900}{"]" * 900},"headers":{{"operation":"upsert"}}}}',
        '{"type":"t","key":"odd","value":{},"headers":{"operation":"upsert","control":"reset"}}',
        '{"type":"","key":"t0","headers":{"operation":"delete"}},{"type":"t","key":"","headers":{"operation":"delete"}}',
        ",".join(["1"] * 100_000),
    ],
)
async def test_unusual_messages_preserve_rows(unusual: str) -> None:
    async with running_compactor() as world:
        await fill(world)
        assert isinstance(await world.streams.submit(json_append(unusual.encode())), Appended)
        await fill(world)
        page = await world.streams.read(PATH, OffsetSentinel.START)
        assert isinstance(page, Page)
        assert (await compact(world)).compacted_prefix is not None
        assert ("state-compaction", "failed") not in world.metrics.background_task_errors
        after = await world.streams.read(PATH, OffsetSentinel.START)
        assert isinstance(after, Page)
        assert after.size < page.size
        assert materialize_page(after) == materialize_page(page)


def materialize_page(page: Page) -> dict[bytes, bytes]:
    rows = MaterializedRows()
    for body in page.bodies:
        for _ in rows.apply(body):
            pass
    return {event[:30]: event for event in rows.events()}


@pytest.mark.parametrize(
    "policy", ["* compact-state=2KiB, rooms/ event-offsets=off", "rooms/ compact-state=4MiB, rooms/1 ttl=1d"]
)
async def test_only_longest_prefix_policy_applies(policy: str) -> None:
    async with running_compactor(policy) as world:
        assert (await compact(world)).compacted_prefix is None, "the stream is empty"
        await fill(world)
        assert (await compact(world)).compacted_prefix is None


async def test_fork_of_compacted_stream_can_be_read_and_trimmed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_compactor("rooms/ compact-state=2KiB, forks/ retain-age=60s") as world:
        await fill(world)
        await compact(world)
        await fill(world)
        await world.streams.submit(replace(create("forks/1", fork=Fork(PATH, None, 0)), content_type=JSON))
        monkeypatch.setattr(local, "FIRST_SLICE_RECORDS", 1)
        reading = asyncio.ensure_future(world.streams.read("forks/1", OffsetSentinel.START))
        await asyncio.sleep(0)
        page = await reading
        assert isinstance(page, Page)
        assert len(page.bodies) == 5 + 200
        await asyncio.sleep(61)
        await world.streams.retention.run_round()
        assert (await world.streams.head("forks/1")).first_offset == page.next  # type: ignore[union-attr]
        reading = asyncio.ensure_future(world.streams.read(PATH, OffsetSentinel.START))
        await asyncio.sleep(0)
        await asyncio.gather(
            world.driver.group.propose(Delete("forks/1"), 1), world.driver.group.propose(Delete(PATH), 1)
        )
        assert isinstance(await reading, Page), "a read in flight completes despite the deletion"


async def set_metadata(world: StateWorld, value: object) -> None:
    await world.streams.submit(ReplaceMetadata(PATH, json.dumps({"title": "a", "compact-state": value}), None))


@pytest.mark.parametrize(
    ("policy", "value", "count", "is_compacted"),
    [
        ("", True, 500, True),
        ("", "0000000000000000_0000000000000000", 500, True),
        ("", True, 400, False),
        ("", False, 500, False),
        ("", 1, 500, False),
        ("", "yes", 500, False),
        ("rooms/ retain-age=7d", True, 500, False),
        ("rooms/ compact-state=1MiB", True, 500, False),
    ],
)
async def test_metadata_enables_compaction(policy: str, value: object, count: int, is_compacted: bool) -> None:
    async with running_compactor(policy) as world:
        await compact(world)  # The search of all streams is finished.
        await set_metadata(world, value)
        await fill(world, count)
        await compact(world)
        assert count_records(world) == (5 if is_compacted else count)


async def test_metadata_of_new_stream_enables_compaction_and_prevents_trims() -> None:
    async with running_compactor("") as world:
        await world.streams.submit(Delete(PATH))
        await world.compact_due_streams()
        await world.streams.submit(replace(create(PATH), content_type=JSON, user_metadata='{"compact-state":true}'))
        offsets = await fill(world, 500)
        with pytest.raises(BadRequest, match="compact-state enabled"):
            await world.streams.submit(Trim(PATH, None, offsets[0].position, offsets[0].generation))
        await compact(world)
        assert count_records(world) == 5


async def replace_secret(world: StateWorld) -> Offset:
    """Write two rows with a secret. Then remove the secret from one, delete the other, and return the tail."""
    await write(world, *(build_change("insert", "t", key, {"n": 1, "secret": 1}) for key in "ab"))
    await write(world, build_change("upsert", "position", "p", {"lsn": 1}))
    deletions = [build_change("delete", "t", key) for key in "ab"]
    return await write(world, *deletions, build_change("insert", "t", "a", {"n": 1}))


@pytest.mark.parametrize("bytes_before_tail", [0, 1])
async def test_requested_offset_is_compacted_at_once(bytes_before_tail: int) -> None:
    async with running_compactor("") as world:
        tail = await replace_secret(world)
        await set_metadata(world, str(Offset(tail.generation, tail.position - bytes_before_tail)))
        await asyncio.sleep(0.5)
        assert b"secret" not in await content(world, PATH)
        assert (await read(world))[0] == {"a": {"n": 1}, "p": {"lsn": 1}}
        assert await read(world, tail) == ({}, 0)
        first = await compact(world)
        assert await compact(world) == first, "the request is complete"
        assert isinstance(await world.streams.submit(replace(json_append(b"1"), if_match=tail)), Appended)
        assert await read(world, tail) == ({}, 1)


async def test_request_keeps_later_events() -> None:
    async with running_compactor("") as world:
        offset = await replace_secret(world)
        offsets = await fill(world, 20)
        await set_metadata(world, str(offset))
        assert (await compact(world, after_s=0)).own_start == offset.position
        assert (await read(world, offset))[1] == offsets[-1].position - offset.position


@pytest.mark.parametrize(("generations", "extra_bytes"), [(1, 0), (0, 1)])
async def test_ignores_request_for_offset_that_stream_does_not_have(generations: int, extra_bytes: int) -> None:
    async with running_compactor("") as world:
        tail = await replace_secret(world)
        await set_metadata(world, str(Offset(tail.generation + generations, tail.position + extra_bytes)))
        assert (await compact(world)).compacted_prefix is None


@pytest.mark.parametrize("was_restarted", [True, False])
async def test_new_leader_finds_request(was_restarted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first round finds the request, however many other streams there are."""
    monkeypatch.setattr(scan, "STREAMS_PER_ROUND", 2)
    async with running_compactor("") as world:
        await world.compact_due_streams()
        for path in "abcde":
            await world.streams.submit(create(path))
        tail = await replace_secret(world)
        with monkeypatch.context() as patch:
            patch.setattr(type(world.driver.group), "is_leader", False)
            await set_metadata(world, str(tail))
        if was_restarted:
            world.compactor = compactor.StateCompactor(
                world.driver.group, parse_policies(""), world.streams.cold, 1 << 20
            )
        task = asyncio.ensure_future(world.compactor.queue.run())
        assert b"secret" in await content(world, PATH)
        await world.compact_due_streams()
        task.cancel()
        assert b"secret" not in await content(world, PATH)


async def test_keeps_draft_of_internal_stream() -> None:
    async with running_compactor("") as world:
        await world.streams.submit(create("__ds/yjs/doc"))
        ref = world.driver.group.view.find("__ds/yjs/doc")
        assert ref is not None
        await world.driver.group.propose(Compact("__ds/yjs/doc", ref.id, 0, ()))
        await compact(world)
        assert world.driver.group.view.meta(ref).draft is not None  # type: ignore[union-attr]


async def update_rows(world: StateWorld, count: int) -> None:
    for number in range(count):
        await write(world, build_change("upsert", "t", f"{number:03}", {"x": "x" * 50}))


@pytest.mark.parametrize(
    ("updates", "is_idle", "is_compacted"),
    [(105, False, True), (95, False, False), (25, True, True), (15, True, False)],
)
async def test_idle_stream_needs_less_growth(updates: int, is_idle: bool, is_compacted: bool) -> None:
    async with running_compactor("rooms/ compact-state=1KiB") as world:
        await update_rows(world, 200)
        first = await compact(world)
        await update_rows(world, updates)
        await asyncio.sleep(61)
        if not is_idle:
            await update_rows(world, 1)
        assert ((await compact(world, after_s=0)).own_start > first.own_start) == is_compacted


async def test_drops_deletions_of_idle_stream_and_then_leaves_it_alone() -> None:
    async with running_compactor() as world:
        await update_rows(world, 100)
        offsets = [await write(world, build_change("delete", "t", f"{number:03}")) for number in range(10, 100)]
        expected, _ = await read(world)
        await compact(world)
        assert (await content(world, PATH)).count(b'"delete"') == 90
        meta = await compact(world, TOMBSTONE_RETENTION_MS / 1000)
        assert (await content(world, PATH)).count(b'"delete"') <= 2, "the rows need positions after the head"
        assert (await read(world))[0] == expected
        assert isinstance(await world.streams.read(PATH, offsets[0]), OffsetGone)
        assert await read(world, offsets[-1]) == ({}, 0)
        assert await compact(world, TOMBSTONE_RETENTION_MS / 1000) == meta
        await fill(world)
        await compact(world)
        await compact(world, TOMBSTONE_RETENTION_MS / 1000)
        assert b'"delete"' not in await content(world, PATH)


@pytest.mark.parametrize(
    "message",
    [{"say": "hi"}, build_change("insert", "t", "\ud83d", {"text": "x" * MAX_LENIENT_BYTES})],
    ids=["other", "large"],
)
async def test_keeps_deletions_after_message_that_is_not_decoded_as_event(message: Any) -> None:
    async with running_compactor() as world:
        await write(world, build_change("delete", "t", "early"))
        await fill(world)
        offset = await write(world, message)
        await write(world, build_change("delete", "t", "\ud83d"))
        await fill(world)
        await compact(world)
        await compact(world, TOMBSTONE_RETENTION_MS / 1000)
        assert (await content(world, PATH)).count(b'"delete"') == 1
        page = await world.streams.read(PATH, offset)
        assert isinstance(page, Page)
        assert b'"delete"' in page.bodies[0], "the message is not read twice"


async def test_ignores_streams_without_policy() -> None:
    async with running_compactor("halls/ compact-state=2KiB") as world:
        await fill(world)
        assert (await compact(world)).compacted_prefix is None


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
async def test_validation_policy_rejects_invalid_events(event: Any, message: str) -> None:
    async with running_compactor("rooms/ validate-state-events=on") as world:
        valid_event = build_change("insert", "t", "1", {}, headers={"txid": "x", "more": 1})
        before = await write(world, valid_event, {"headers": {"control": "reset"}})
        with pytest.raises(BadRequest) as caught:
            await write(world, valid_event, event)
        assert message in str(caught.value)
        assert (await world.streams.head(PATH)).next_offset == before  # type: ignore[union-attr]
        await world.streams.submit(create("rooms/text"))
        assert isinstance(await world.streams.submit(append("rooms/text", b"anything")), Appended)


@pytest.mark.parametrize("is_valid", [True, False])
async def test_validation_of_large_append_delays_only_its_own_stream(is_valid: bool) -> None:
    reset = b'{"headers":{"control":"reset"}}'
    large = b",".join([reset] * 20_000 + [reset if is_valid else b"1"])
    async with running_compactor("rooms/ validate-state-events=on") as world:
        results = list[object]()
        large_write = world.streams.submit(json_append(large))
        large_write.add_done_callback(results.append)
        later_write = world.streams.submit(json_append(reset))
        assert isinstance(await world.streams.submit(create("rooms/other")), Created)
        assert results == []
        outcome = await later_write
        assert isinstance(outcome, Appended)
        assert outcome.next_offset.position == len(reset) + (len(large) if is_valid else 0)
        if not is_valid:
            with pytest.raises(BadRequest, match=r"at `\$\[20000\]`"):
                await large_write


async def test_validation_policy_rejects_fork_of_unvalidated_stream() -> None:
    async with running_compactor("rooms/ validate-state-events=on") as world:
        await world.streams.submit(replace(create("other"), content_type=JSON, body=b"1"))
        fork = replace(create("rooms/fork"), content_type=None)
        with pytest.raises(BadRequest, match="validate-state-events"):
            await world.streams.submit(replace(fork, fork=Fork("other", None, 0)))
        assert isinstance(await world.streams.submit(replace(fork, fork=Fork(PATH, None, 0))), Created)


async def test_tolerates_concurrent_fork_and_delete() -> None:
    async with running_compactor() as world:
        for iterations in (0, 1, 2, 3, 5, 8, 12, 20, 40):
            path = f"rooms/{iterations + 2}"
            await world.streams.submit(replace(create(path), content_type=JSON))
            for number in range(60):
                event = json.dumps(build_change("upsert", "t", f"{number % 3}", "x" * 3_000)).encode()
                await world.streams.submit(replace(append(path, event), content_type=JSON))
            await asyncio.sleep(61)
            compacting = asyncio.ensure_future(world.compact_due_streams())
            for _ in range(iterations):
                await asyncio.sleep(0)
            await world.streams.submit(
                replace(create(f"fork/{iterations}"), content_type=None, fork=Fork(path, START, 0))
            )
            await world.streams.submit(Delete(path))
            await compacting
        assert ("state-compaction", "failed") not in world.metrics.background_task_errors


async def test_surviving_events_keep_their_wall_times() -> None:
    async with running_compactor() as world:
        times_ms = []
        for round_number in range(3):  # The later compactions copy the records of the earlier ones.
            for number in range(60):
                await write(
                    world, {"type": "t", "key": "hot", "value": {"n": number}, "headers": {"operation": "update"}}
                )
            await asyncio.sleep(1)
            times_ms.append(world.clock.wall_ms())
            await write(world, {"marker": round_number})
            await asyncio.sleep(1)
            await write(world, {"other": round_number})
            meta = await compact(world)
            assert meta.compacted_prefix is not None
        for round_number, unix_ms in enumerate(times_ms):
            for at, first in ((Since(unix_ms), "marker"), (Since(unix_ms + 1), "other")):
                page = await world.streams.read(PATH, at)
                assert isinstance(page, Page)
                assert json.loads(page.bodies[0]) == {first: round_number}
