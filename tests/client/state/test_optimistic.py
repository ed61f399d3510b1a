"""Concurrent optimistic writes: their rows, their notifications and their cost."""

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from durable_streams_client.state import RESET, Collection, InvalidRowError, RowChange, StateSchema, StreamDB
from durable_streams_client.state.events import Message, parse_events
from durable_streams_client.state.materialize import ChangeBatch
from durable_streams_client.state.rows import MISSING
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Page


@dataclass
class Span:
    """A row that a change can make invalid, depending on the changes before it."""

    id: str
    start: int = 0
    end: int = 2

    def __post_init__(self) -> None:
        if self.start > self.end:
            raise ValueError("start is after end")


class Board(StateSchema):
    spans = Collection("span", Span, key="id")
    notes = Collection("note", dict, key="id")


class FakeStream:
    """An empty stream whose pages the test delivers."""

    path = "board"

    def __init__(self) -> None:
        self._pages: asyncio.Queue[Page] = asyncio.Queue()

    async def read(self, _offset: str) -> Page:
        return Page((), "0", "0", True, False, "application/json", 0, "1")

    @asynccontextmanager
    async def consume(self, _offset: str) -> AsyncIterator[AsyncIterator[Page]]:
        yield self._follow()

    async def _follow(self) -> AsyncIterator[Page]:
        while True:
            yield await self._pages.get()
            self._pages.task_done()

    async def deliver(self, *payloads: bytes) -> None:
        bodies = tuple(payload[1:-1] for payload in payloads)
        self._pages.put_nowait(Page(bodies, "0", "0", True, False, "application/json", 0, "1"))
        await self._pages.join()


class Write:
    """An optimistic write whose ``send`` returns or fails when the test says so."""

    def __init__(self, db: StreamDB, *events: Message) -> None:
        self.payload = b""
        self.started = asyncio.Event()
        self._outcome: asyncio.Future[None] = asyncio.Future()
        self.task = asyncio.create_task(db.write_optimistic(*events, send=self._send))
        self.task.add_done_callback(lambda _: self.started.set())

    async def _send(self, payload: bytes) -> None:
        self.payload = payload
        self.started.set()
        await self._outcome

    async def succeed(self) -> None:
        self._outcome.set_result(None)
        await self.task

    async def fail(self) -> None:
        self._outcome.set_exception(ConnectionError())
        with pytest.raises(ConnectionError):
            await self.task


def make_change(type_: str, key: str, value: object, operation: str = "upsert") -> Message:
    return {"type": type_, "key": key, "value": value, "headers": {"operation": operation}}


def generate_events(random: Random) -> list[Message]:
    events = []
    for _ in range(random.randint(1, 3)):
        type_ = random.choice(["span", "span", "note", "unknown"])
        values = [0, 1, 2, 3] if type_ == "span" else [0, 1, True]
        value = {field: random.choice(values) for field in random.sample(["start", "end"], random.randint(0, 2))}
        operation = random.choice(["insert", "update", "update", "upsert", "delete"])
        events.append(RESET if random.random() < 0.02 else make_change(type_, random.choice("abc"), value, operation))
    return events


async def run_random_step(random: Random, db: StreamDB, stream: FakeStream, pending: list[Write]) -> list[bytes]:
    """Start, fail or confirm writes, or deliver another writer's events. Return the committed payloads."""
    action = random.random()
    if action < 0.5 or not pending:
        write = Write(db, *generate_events(random))
        await write.started.wait()
        if write.task.done():
            assert isinstance(write.task.exception(), InvalidRowError)
        else:
            pending.append(write)
        return []
    if action < 0.65:
        await pending.pop(random.randrange(len(pending))).fail()
        return []
    if action < 0.85:
        payloads = [json.dumps(generate_events(random)).encode()]
        await stream.deliver(*payloads)
        return payloads
    writes = random.sample(pending, min(len(pending), random.randint(1, 3)))
    payloads = [write.payload for write in writes]
    await stream.deliver(*payloads)
    for write in writes:
        pending.remove(write)
        await write.succeed()
    return payloads


def replay(committed: Sequence[bytes], pending: Sequence[Write]) -> dict[str, dict[str, Any]]:
    """Return the visible rows by type, computed from scratch."""
    collections = {collection.type: collection for collection in Board.collections.values()}
    stored: dict[str, dict[str, Any]] = {type_: {} for type_ in collections}
    invalid: dict[tuple[str, str], dict[str, Any]] = {}
    for payloads in (committed, [write.payload for write in pending]):
        batch = ChangeBatch(collections, stored, lambda _: None, invalid=invalid)
        for payload in payloads:
            batch.apply_events(parse_events(payload))
        batch.commit_invalid()
        stored = {type_: rows | batch.changed[type_] for type_, rows in stored.items()}
    return {type_: {key: row for key, row in rows.items() if row is not MISSING} for type_, rows in stored.items()}


async def test_rows_and_notifications_match_replay_of_all_writes(seed: int) -> None:
    random = Random(seed)
    stream = FakeStream()
    committed: list[bytes] = []
    pending: list[Write] = []
    notified: dict[str, Span] = {}

    def record(changes: Sequence[RowChange[Span]]) -> None:
        for change in changes:
            assert notified.pop(change.key, None) == change.previous
            if change.value is not None:
                notified[change.key] = change.value

    async with StreamDB(cast("Stream", stream), Board, on_malformed=lambda _: None) as db:
        db[Board.spans].subscribe(record)
        for _ in range(150):
            committed += await run_random_step(random, db, stream, pending)
            expected = replay(committed, pending)
            assert dict(db[Board.spans]) == notified == expected["span"]
            assert len(db[Board.spans]) == len(expected["span"])
            # Unlike `==`, `repr` distinguishes 1 from True.
            assert repr(sorted(db[Board.notes].items())) == repr(sorted(expected["note"].items()))
        for write in pending:
            await write.fail()


async def test_rows_are_ordered_by_first_pending_write() -> None:
    async with StreamDB(cast("Stream", FakeStream()), Board) as db:
        first, *others = [Write(db, make_change("note", key, {})) for key in "abca"]
        await others[-1].started.wait()
        assert list(db[Board.notes]) == ["a", "b", "c"]
        await first.fail()
        assert list(db[Board.notes]) == ["b", "c", "a"]
        for write in others:
            await write.fail()


async def test_rollback_discards_mutation_of_optimistic_row() -> None:
    async with StreamDB(cast("Stream", FakeStream()), Board) as db:
        first = Write(db, Board.spans.upsert(Span("a", end=5)))
        await first.started.wait()
        span = db[Board.spans]["a"]
        span.end = 6
        second = Write(db, Board.spans.upsert(span))
        await second.started.wait()
        await second.fail()
        assert db[Board.spans]["a"] == Span("a", end=5)
        await first.fail()


@pytest.mark.parametrize("key_count", [1, 200])
@pytest.mark.parametrize("order", ["forward", "backward", "shuffled"])
@pytest.mark.parametrize("outcome", ["confirmed", "failed"])
async def test_work_per_write_is_constant(
    key_count: int, order: str, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = SimpleNamespace(parsed_rows=0)
    parse_row = Collection.parse_row

    def count_and_parse(collection: Collection[Any], value: object) -> object:
        work.parsed_rows += 1
        return parse_row(collection, value)

    monkeypatch.setattr(Collection, "parse_row", count_and_parse)
    stream = FakeStream()
    async with StreamDB(cast("Stream", stream), Board) as db:
        writes = [Write(db, make_change("note", str(n % key_count), {"n": n}, "update")) for n in range(200)]
        await writes[-1].started.wait()
        if order == "backward":
            writes.reverse()
        elif order == "shuffled":
            Random(0).shuffle(writes)
        for write in writes:
            if outcome == "confirmed":
                await stream.deliver(write.payload)
                await write.succeed()
            else:
                await write.fail()
    assert len(writes) <= work.parsed_rows <= 10 * len(writes)
