"""``StreamDB``: loading, live updates, optimistic writes and checkpoints."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

import pytest

from durable_streams_client.client import Client
from durable_streams_client.errors import BadRequestError, ClientClosedError, UnavailableError
from durable_streams_client.state import (
    RESET,
    Collection,
    InvalidRowError,
    Malformed,
    NotSeenError,
    StateSchema,
    StreamDB,
)
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Page
from tests.cluster.auth.factories import looped
from tests.cluster.grpc_api.harness import served


@dataclass(frozen=True)
class User:
    id: str
    team: str = "red"


class Room(StateSchema):
    users = Collection("user", User, key="id")
    notes = Collection("note", dict, key="id")


ANN, BOB = User("ann"), User("bob", "blue")


@asynccontextmanager
async def room() -> AsyncIterator[Stream]:
    async with served() as it, Client(it.target) as client:
        stream = client.stream("room", content_type="application/json")
        await stream.create()
        yield stream


@looped
async def test_what_is_there_and_what_comes() -> None:
    async with room() as stream:
        await stream.append(Room.users.insert(ANN))
        async with StreamDB(stream, Room) as db, StreamDB(stream, Room) as other:
            assert dict(db[Room.users]) == {"ann": ANN}
            teams = db[Room.users].index(lambda user: user.team)
            txid = await db.write(Room.users.insert(BOB), Room.notes.upsert({"id": "1"}), Room.users.delete("ann"))
            assert dict(db[Room.users]) == {"bob": BOB}
            assert dict(teams.items()) == {"blue": [BOB]}
            await other.seen(txid)
            assert dict(other[Room.notes]) == {"1": {"id": "1"}}
            with pytest.raises(BadRequestError):
                await db.write({**Room.users.insert(ANN), "value": "x" * 400_000})
            await db.write(RESET)
            assert (dict(db[Room.users]), dict(db[Room.notes])) == ({}, {})
            await db.write(Room.users.insert(BOB), RESET, Room.users.insert(ANN))
            assert (dict(db[Room.users]), dict(db[Room.notes])) == ({"ann": ANN}, {})


@looped
async def test_what_is_wrong_stops_nothing() -> None:
    problems: list[Malformed] = []
    async with room() as stream:
        await stream.append(b'[1,{"type":"user","key":"x","value":{"team":7},"headers":{"operation":"insert"}}]')
        async with StreamDB(stream, Room, on_problem=problems.append) as db:
            assert next(each.why for each in problems) == "event is not a JSON object"
            assert "insert of user x: " in problems[1].why
            await db.write({"type": "unknown", "key": "1", "headers": {"operation": "delete"}})
            await db.write(Room.users.insert(ANN))
            assert list(db[Room.users]) == ["ann"]


@looped
async def test_what_is_expected_is_shown_at_once_and_taken_back_if_it_fails() -> None:
    async with room() as stream, StreamDB(stream, Room) as db:
        await db.write(Room.users.insert(ANN))
        answers: list[int] = []
        with db.live(lambda: len(db[Room.users]), answers.append):
            sent, may_go_on = asyncio.Event(), asyncio.Event()

            async def send(events: bytes) -> None:
                sent.set()
                await may_go_on.wait()
                if b"bob" in events:
                    await stream.append(events)
                else:
                    raise PermissionError("rejected by the backend")

            for user, kept in ((BOB, True), (User("eve"), False)):
                writing = asyncio.create_task(db.expect(Room.users.insert(user), send=send))
                await sent.wait()
                assert db[Room.users][user.id] == user
                may_go_on.set()
                if kept:
                    await writing
                else:
                    with pytest.raises(PermissionError):
                        await writing
                assert (user.id in db[Room.users]) is kept
                sent.clear()
                may_go_on.clear()
        assert answers == [1, 2, 3, 2]


@looped
async def test_it_goes_on_from_a_checkpoint() -> None:
    async with room() as stream:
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
        async with StreamDB(stream, Room, checkpoint=checkpoint) as anew:
            assert list(anew[Room.users]) == [], "the checkpoint belongs to the deleted stream"
    for text in (b"", b"[]", b"{}", b'{"rows":{"user":{"ann":{}}}}', b'{"rows":{"other":{}},"offset":"","stream":""}'):
        with pytest.raises(ValueError, match="invalid checkpoint"):
            StreamDB(stream, Room, checkpoint=text)


@looped
async def test_a_stream_that_is_made_anew_is_read_anew() -> None:
    async with room() as stream, StreamDB(stream, Room) as db:
        await db.write(Room.users.insert(ANN))
        await stream.delete()
        await stream.create()
        await db.write(Room.users.insert(BOB), timeout_s=10)
        assert list(db[Room.users]) == ["bob"]


@looped
async def test_who_waits_in_vain_is_told() -> None:
    async with room() as stream:
        async with StreamDB(stream, Room) as db:
            with pytest.raises(NotSeenError, match="transaction x was not observed within"):
                await db.seen("x", timeout_s=0.01)
            waiting = asyncio.create_task(db.seen("y"))
            await asyncio.sleep(0)
        with pytest.raises(NotSeenError, match="is not reading"):
            await waiting
        with pytest.raises(NotSeenError):
            await db.seen("y")
        before = (await stream.head()).offset
        with pytest.raises(ClientClosedError, match="nothing was written"):
            await db.write(Room.users.insert(ANN))
        assert (await stream.head()).offset == before
        async with db:  # It can be reopened.
            await db.write(Room.users.insert(ANN))
            assert list(db[Room.users]) == ["ann"]


@looped
async def test_a_reading_that_failed_or_was_given_up_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async with room() as stream:
        for name in "abc":
            await stream.append(Room.users.insert(User(name)))
        db, reads, read = StreamDB(stream, Room), 0, stream.read

        async def failing(offset: str) -> Page:
            nonlocal reads
            reads += 1
            if reads == 3:
                raise UnavailableError("no leader")
            return replace(await read(offset, max_bytes=1), up_to_date=reads > 5)

        monkeypatch.setattr(stream, "read", failing)
        with pytest.raises(UnavailableError):
            await db.preload()
        assert list(db[Room.users]) == []
        await asyncio.gather(db.preload(), db.preload())
        assert list(db[Room.users]) == ["a", "b", "c"]
        await db.aclose()


@looped
async def test_what_is_expected_has_to_be_a_row() -> None:
    async with room() as stream, StreamDB(stream, Room) as db:
        with pytest.raises(InvalidRowError, match="insert of user x: value is not a JSON object"):
            await db.expect({"type": "user", "key": "x", "value": 1, "headers": {"operation": "insert"}})
        assert list(db[Room.users]) == []
        await db.write(Room.users.insert(ANN))


@looped
async def test_a_callback_that_fails_ends_nothing() -> None:
    failed: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failed.append(context["exception"]))
    async with room() as stream, StreamDB(stream, Room) as db:
        await db.write(Room.users.insert(ANN))
        teams: list[str] = []
        with db.live(lambda: db[Room.users]["ann"].team, teams.append), db.live(lambda: db[Room.users], failed.append):
            await db.write(Room.users.delete("ann"))
            await db.write(Room.users.insert(replace(ANN, team="blue")))
        assert teams == ["red", "blue"]
        assert failed[0] == {"ann": ANN}
        assert isinstance(failed[1], KeyError)
        assert failed[2:] == [{}, {"ann": replace(ANN, team="blue")}]
