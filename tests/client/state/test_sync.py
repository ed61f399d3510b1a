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


def test_blocking_stream_db() -> None:
    notifications: queue.SimpleQueue[tuple[list[str], int]] = queue.SimpleQueue()
    with running_server() as server, Client(f"127.0.0.1:{server.ports['grpc']}") as client:
        stream = client.stream("room", content_type="application/json")
        stream.create()
        with StreamDB(stream, Room) as db:

            def on_changes(changes: Sequence[RowChange[User]]) -> None:
                row_count = len(db[Room.users])  # A callback may read the rows.
                notifications.put(([change.key for change in changes], row_count))

            with db[Room.users].subscribe(on_changes), db.watch_query(lambda: 1, lambda _: None):
                txid = db.write(Room.users.insert(User("ann")), Room.users.insert(User("bob", "blue")))
                assert notifications.get(timeout=10) == (["ann", "bob"], 2)
            db.wait_for_txid(txid)
            users = db[Room.users]
            assert (users["ann"], "eve" in users, len(users)) == (User("ann"), False, 2)
            assert dict(users.items()) == {key: users[key] for key in users}
            assert users.where(lambda user: user.team == "blue") == [User("bob", "blue")]
            assert b'"ann"' in db.export()
            db.write(Room.users.delete("ann"))
            assert notifications.empty(), "the listener was unregistered"
