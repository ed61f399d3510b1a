"""``StreamDB``: loading, live updates, optimistic writes and checkpoints."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any

import pytest

from durable_streams_client.client import Client
from durable_streams_client.errors import BadRequestError, ClientClosedError, StreamNotFoundError, UnavailableError
from durable_streams_client.state import (
    RESET,
    Collection,
    InvalidRowError,
    Malformed,
    StateSchema,
    StreamDB,
    TxidNotObservedError,
)
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset, Page
from tests.cluster.grpc_api.harness import grpc_node
from tests.support.virtual_time_node import start_node


@dataclass(frozen=True)
class User:
    id: str
    team: str = "red"


class Room(StateSchema):
    users = Collection("user", User, key="id")
    notes = Collection("note", dict, key="id")


ANN = User("ann")
BOB = User("bob", "blue")


@asynccontextmanager
async def room_stream() -> AsyncIterator[Stream]:
    async with grpc_node() as server, Client(server.target) as client:
        stream = client.stream("room", content_type="application/json")
        await stream.create()
        yield stream


async def test_loads_and_follows_changes() -> None:
    async with room_stream() as stream:
        await stream.append(Room.users.insert(ANN))
        async with StreamDB(stream, Room) as db, StreamDB(stream, Room) as other:
            assert dict(db[Room.users]) == {"ann": ANN}
            teams = db[Room.users].index(lambda user: user.team)
            txid = await db.write(Room.users.insert(BOB), Room.notes.upsert({"id": "1"}), Room.users.delete("ann"))
            assert dict(db[Room.users]) == {"bob": BOB}
            assert dict(teams.items()) == {"blue": [BOB]}
            await other.wait_for_txid(txid)
            assert dict(other[Room.notes]) == {"1": {"id": "1"}}
            with pytest.raises(BadRequestError):
                await db.write({**Room.users.insert(ANN), "value": "x" * 400_000})
            await db.write(RESET)
            assert (dict(db[Room.users]), dict(db[Room.notes])) == ({}, {})
            await db.write(Room.users.insert(BOB), RESET, Room.users.insert(ANN))
            assert (dict(db[Room.users]), dict(db[Room.notes])) == ({"ann": ANN}, {})


async def test_skips_and_reports_malformed_events() -> None:
    problems: list[Malformed] = []
    async with room_stream() as stream:
        await stream.append(b'[1,{"type":"user","key":"x","value":{"team":7},"headers":{"operation":"insert"}}]')
        async with StreamDB(stream, Room, on_malformed=problems.append) as db:
            assert next(problem.reason for problem in problems) == "event is not a JSON object"
            assert "insert of user x: " in problems[1].reason
            await db.write({"type": "unknown", "key": "1", "headers": {"operation": "delete"}})
            await db.write(Room.users.insert(ANN))
            assert list(db[Room.users]) == ["ann"]


@dataclass(frozen=True)
class Todo:
    id: str
    title: str
    is_done: bool = False


class Tables(StateSchema):
    todos = Collection("todo", Todo, key="id")


def update_todo(**fields: object) -> dict[str, Any]:
    return {"type": "todo", "key": "1", "value": fields, "headers": {"operation": "update"}}


async def test_drops_row_until_it_matches_its_model_again() -> None:
    async with room_stream() as stream, StreamDB(stream, Tables) as db:
        await db.write(Tables.todos.insert(Todo("1", "milk")))
        by_title = db[Tables.todos].index(lambda todo: todo.title)
        kinds: list[str] = []
        db[Tables.todos].subscribe(lambda changes: kinds.extend(change.kind for change in changes))
        await db.write(update_todo(title=None, is_done=True))
        assert (dict(db[Tables.todos]), dict(by_title)) == ({}, {})
        await db.write(update_todo(other=1))
        assert dict(db[Tables.todos]) == {}
        checkpoint = db.export()
        await db.write(update_todo(title="tea"))
        assert kinds == ["delete", "insert"]
        async with StreamDB(stream, Tables) as fresh, StreamDB(stream, Tables, checkpoint=checkpoint) as resumed:
            for reader in (db, fresh, resumed):
                assert dict(reader[Tables.todos]) == {"1": Todo("1", "tea", is_done=True)}


@pytest.mark.parametrize("removal", [Tables.todos.delete("1"), RESET])
async def test_forgets_fields_of_dropped_row_after_its_removal(removal: dict[str, Any]) -> None:
    dropping = update_todo(title=None, is_done=True)
    async with room_stream() as stream, StreamDB(stream, Tables) as db:
        for transactions in ([[dropping], [removal]], [[dropping, removal]]):
            for events in transactions:
                await db.write(*events)
            await db.write(update_todo(title="tea"))
            assert dict(db[Tables.todos]) == {"1": Todo("1", "tea")}


@pytest.mark.loop("virtual", timeout_s=600)
async def test_warns_once_per_minute_for_each_cause_of_skipped_events(caplog: pytest.LogCaptureFixture) -> None:
    stream = Client((await start_node()).app).stream("room", content_type="application/json")
    await stream.create()
    null_team = {**Room.users.update(ANN), "value": {"team": None}}
    async with StreamDB(stream, Room) as db:
        for _ in range(2):
            caplog.clear()
            await db.write(null_team, null_team, {"headers": {}})
            await db.write(null_team)
            assert [message.partition("missing: ")[2] for message in caplog.messages] == [
                "a row of user does not match its model: field team: Expected `str`, got `null`",
                "the message is not a valid event",
            ]
            await asyncio.sleep(61)


async def test_warns_once_while_reload_fails(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    errors = [UnavailableError("no leader"), UnavailableError("no leader"), StreamNotFoundError("not found")]

    async def fail(_offset: Offset) -> Page:
        raise errors.pop(0)

    async with room_stream() as stream, StreamDB(stream, Room) as db:
        monkeypatch.setattr(stream, "read", fail)
        await stream.delete()
        with pytest.raises(TxidNotObservedError, match="is not reading"):
            await db.wait_for_txid("x", timeout_s=10)
    assert caplog.text.count("StreamDB cannot reload 'room'; retrying") == 1


async def test_optimistic_write_is_visible_and_rolls_back() -> None:
    async with room_stream() as stream, StreamDB(stream, Room) as db:
        await db.write(Room.users.insert(ANN))
        row_counts: list[int] = []
        with db.watch_query(lambda: len(db[Room.users]), row_counts.append):
            sent = asyncio.Event()
            proceed = asyncio.Event()

            async def send(events: bytes) -> None:
                sent.set()
                await proceed.wait()
                if b"bob" in events:
                    await stream.append(events)
                else:
                    raise PermissionError("rejected by the backend")

            for user, is_accepted in ((BOB, True), (User("eve"), False)):
                write_task = asyncio.create_task(db.write_optimistic(Room.users.insert(user), send=send))
                await sent.wait()
                assert db[Room.users][user.id] == user
                proceed.set()
                if is_accepted:
                    await write_task
                else:
                    with pytest.raises(PermissionError):
                        await write_task
                assert (user.id in db[Room.users]) is is_accepted
                sent.clear()
                proceed.clear()
        assert row_counts == [1, 2, 3, 2]


async def test_resumes_from_checkpoint() -> None:
    async with room_stream() as stream:
        async with StreamDB(stream, Room) as db:
            await db.write(Room.users.insert(ANN))
            checkpoint = db.export()
        await stream.append(Room.users.insert(BOB))
        resumed = StreamDB(stream, Room, checkpoint=checkpoint)
        assert list(resumed[Room.users]) == ["ann"]
        async with resumed:
            assert list(resumed[Room.users]) == ["ann", "bob"]
        await stream.delete()
        await stream.create()
        async with StreamDB(stream, Room, checkpoint=checkpoint) as recreated:
            assert list(recreated[Room.users]) == [], "the checkpoint belongs to the deleted stream"
    for invalid in (
        b"",
        b"[]",
        b"{}",
        b'{"rows":{"user":{"ann":{}}}}',
        b'{"rows":{"other":{}},"offset":"","stream":""}',
    ):
        with pytest.raises(ValueError, match="invalid checkpoint"):
            StreamDB(stream, Room, checkpoint=invalid)


async def test_stops_reading_deleted_stream(caplog: pytest.LogCaptureFixture) -> None:
    async with room_stream() as stream, StreamDB(stream, Room) as db:
        await stream.delete()
        with pytest.raises(TxidNotObservedError, match="is not reading"):
            await db.wait_for_txid("x", timeout_s=10)
        assert isinstance(db.failure, StreamNotFoundError)
        assert "StreamDB has stopped reading 'room'" in caplog.text


async def test_stopped_database_rejects_writes_until_preload() -> None:
    async with room_stream() as stream, StreamDB(stream, Room) as db:
        await db.write(Room.users.insert(ANN))
        await stream.delete()
        with pytest.raises(TxidNotObservedError):
            await db.wait_for_txid("x", timeout_s=10)
        await stream.create()
        assert not db.is_live
        with pytest.raises(ClientClosedError, match=r"nothing was written\. It has stopped: ") as raised:
            await db.write(Room.users.insert(ANN))
        assert isinstance(raised.value.__cause__, StreamNotFoundError)
        await db.preload()
        await db.write(Room.users.insert(BOB), timeout_s=10)
        assert list(db[Room.users]) == ["bob"]
        assert db.failure is None


async def test_reloads_recreated_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    read = Stream.read
    is_recreated = asyncio.Event()

    async def read_after_recreation(stream: Stream, offset: Offset) -> Page:
        await is_recreated.wait()  # The database stops reading if its reload finds no stream.
        return await read(stream, offset)

    async with room_stream() as stream, StreamDB(stream, Room) as db:
        await db.write(Room.users.insert(ANN))
        monkeypatch.setattr(Stream, "read", read_after_recreation)
        await stream.delete()
        await stream.create()
        is_recreated.set()
        await db.write(Room.users.insert(BOB), timeout_s=10)
        assert list(db[Room.users]) == ["bob"]


async def test_waits_fail_on_timeout_and_close() -> None:
    async with room_stream() as stream:
        async with StreamDB(stream, Room) as db:
            with pytest.raises(TxidNotObservedError, match="transaction x was not observed within"):
                await db.wait_for_txid("x", timeout_s=0.01)
            wait_task = asyncio.create_task(db.wait_for_txid("y"))
            await asyncio.sleep(0)
        with pytest.raises(TxidNotObservedError, match="is not reading"):
            await wait_task
        with pytest.raises(TxidNotObservedError):
            await db.wait_for_txid("y")
        before = (await stream.head()).offset
        with pytest.raises(ClientClosedError, match="nothing was written"):
            await db.write(Room.users.insert(ANN))
        assert (await stream.head()).offset == before
        async with db:  # It can be reopened.
            await db.write(Room.users.insert(ANN))
            assert list(db[Room.users]) == ["ann"]


async def test_cancelled_load_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    async with room_stream() as stream:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), StreamDB(stream, Room):
                pass
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


async def test_preload_can_be_retried_after_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    async with room_stream() as stream:
        for name in "abc":
            await stream.append(Room.users.insert(User(name)))
        db = StreamDB(stream, Room)
        reads = 0
        read = stream.read

        async def flaky_read(offset: str) -> Page:
            nonlocal reads
            reads += 1
            if reads == 3:
                raise UnavailableError("no leader")
            return replace(await read(offset, max_bytes=1), up_to_date=reads > 5)

        monkeypatch.setattr(stream, "read", flaky_read)
        with pytest.raises(UnavailableError):
            await db.preload()
        assert list(db[Room.users]) == []
        await asyncio.gather(db.preload(), db.preload())
        assert list(db[Room.users]) == ["a", "b", "c"]
        await db.aclose()


async def test_optimistic_write_rejects_invalid_row() -> None:
    async with room_stream() as stream, StreamDB(stream, Room) as db:
        with pytest.raises(InvalidRowError, match="insert of user x: value is not a JSON object"):
            await db.write_optimistic({"type": "user", "key": "x", "value": 1, "headers": {"operation": "insert"}})
        assert list(db[Room.users]) == []
        await db.write(Room.users.insert(ANN))


async def test_survives_callback_exception() -> None:
    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["exception"]))
    async with room_stream() as stream, StreamDB(stream, Room) as db:
        await db.write(Room.users.insert(ANN))
        teams: list[str] = []
        with (
            db.watch_query(lambda: db[Room.users]["ann"].team, teams.append),
            db.watch_query(lambda: db[Room.users], reported.append),
        ):
            await db.write(Room.users.delete("ann"))
            await db.write(Room.users.insert(replace(ANN, team="blue")))
        assert teams == ["red", "blue"]
        assert reported[0] == {"ann": ANN}
        assert isinstance(reported[1], KeyError)
        assert reported[2:] == [{}, {"ann": replace(ANN, team="blue")}]
