"""The blocking ``StreamDB``."""

import queue
from collections.abc import Sequence
from dataclasses import dataclass

import pytest

from durable_streams_client.state import Collection, RowChange, StateSchema
from durable_streams_client.state.sync import StreamDB
from durable_streams_client.sync import Client
from tests.support.server_process import running_server

pytestmark = pytest.mark.integration


@dataclass(frozen=True)
class User:
    id: str
    team: str = "red"


class Room(StateSchema):
    users = Collection("user", User, key="id")


def test_rows_in_a_thread() -> None:
    heard: queue.SimpleQueue[tuple[list[str], int]] = queue.SimpleQueue()
    with running_server() as server, Client(f"127.0.0.1:{server.ports['grpc']}") as client:
        stream = client.stream("room", content_type="application/json")
        stream.create()
        with StreamDB(stream, Room) as db:

            def told(changes: Sequence[RowChange[User]]) -> None:
                heard.put(([each.key for each in changes], len(db[Room.users])))  # A callback may read the rows.

            with db[Room.users].subscribe(told), db.live(lambda: 1, lambda _: None):
                txid = db.write(Room.users.insert(User("ann")), Room.users.insert(User("bob", "blue")))
                assert heard.get(timeout=10) == (["ann", "bob"], 2)
            db.seen(txid)
            users = db[Room.users]
            assert (users["ann"], "eve" in users, len(users)) == (User("ann"), False, 2)
            assert dict(users.items()) == {key: users[key] for key in users}
            assert users.where(lambda user: user.team == "blue") == [User("bob", "blue")]
            assert b'"ann"' in db.export()
            db.write(Room.users.delete("ann"))
            assert heard.empty(), "the listener was unregistered"
