"""The number of thread switches that blocking calls cost, against a real server."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from durable_streams_client import errors, sync
from durable_streams_client.state import Collection, StateSchema
from durable_streams_client.state.sync import StreamDB
from tests.client._blocking.support import TIMEOUT_S, frozen, is_waiting, poll
from tests.support.server_process import LOOPBACK, Server

pytestmark = pytest.mark.integration

COUNT = 50


class Room(StateSchema):
    users = Collection("user", dict, key="id")


@pytest.fixture
def client(server: Server) -> Iterator[sync.Client]:
    with sync.Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        yield client


@pytest.fixture
def stream(client: sync.Client) -> sync.Stream:
    stream = client.stream(uuid4().hex, content_type="application/json")
    stream.create()
    return stream


def test_listing_hands_over_whole_pages(client: sync.Client, handoffs: list[object]) -> None:
    prefix = uuid4().hex
    paths = [f"{prefix}/{number:02}" for number in range(COUNT)]
    for path in paths:
        client.stream(path).create()
    handoffs.clear()
    assert [listed.path for listed in client.list(prefix)] == paths
    assert len(handoffs) == 2
    listing = client.list(prefix)
    next(listing)
    client.close()
    with pytest.raises(errors.ClientClosedError):
        next(listing)


def test_consumer_hands_over_pages_but_offset_follows_caller(stream: sync.Stream, handoffs: list[object]) -> None:
    end = stream.append(str(list(range(COUNT))).encode(), close=True).next_offset
    with stream.consume() as consumer:
        handoffs.clear()
        messages = consumer.iter_json()
        assert [next(messages) for _ in range(COUNT - 1)] == list(range(COUNT - 1))
        assert consumer.offset != end
        assert (next(messages), consumer.offset) == (COUNT - 1, end)
        assert len(handoffs) == 1


def test_attempt_output_shares_one_handoff(stream: sync.Stream, handoffs: list[object]) -> None:
    with stream.attempt() as attempt:
        attempt.append("first")
        with frozen(stream.loop):
            handoffs.clear()
            for number in range(COUNT):
                message = [number]
                attempt.append(message)
                attempt.extend([message])
                attempt.write(f"{number}\n")
                message.clear()
            with pytest.raises(TypeError):
                attempt.extend(["dropped", object()])
            assert len(handoffs) == 1
    expected = [each for n in range(COUNT) for each in ([n], [n], {"$attempt": 1, "text": f"{n}\n"})]
    assert stream.read_all().json()[1:-1] == ["first", *expected]
    with pytest.raises(errors.ClientClosedError):
        attempt.write("late")


def test_attempt_rejects_output_after_job_has_ended(stream: sync.Stream) -> None:
    def write_forever() -> None:
        with stream.attempt() as attempt:
            attempt.write("a")
            stream.close()
            while True:
                attempt.write("b")

    with pytest.raises(errors.JobEndedError):
        write_forever()


def test_reads_of_unchanged_rows_share_one_handoff(stream: sync.Stream, handoffs: list[object]) -> None:
    with StreamDB(stream, Room) as db:
        for version in range(2):
            db.write(Room.users.upsert({"id": "ann", "version": version}))
            handoffs.clear()
            for _ in range(COUNT):
                users = db[Room.users]
                assert (users["ann"]["version"], users.get("eve")) == (version, None)
                assert ("ann" in users, len(users)) == (True, 1)
            assert len(handoffs) == 1


def test_read_waits_while_append_is_applied(stream: sync.Stream) -> None:
    is_applying = threading.Event()
    may_finish = threading.Event()
    counts: list[int] = []

    def pause(_: object) -> None:
        len(users)  # A read on the loop must not admit other threads.
        is_applying.set()
        may_finish.wait(TIMEOUT_S)

    with StreamDB(stream, Room) as db, db[Room.users].subscribe(pause), ThreadPoolExecutor() as pool:
        users = db[Room.users]
        assert len(users) == 0
        pool.submit(db.write, Room.users.insert({"id": "ann"}))
        assert is_applying.wait(TIMEOUT_S)
        reader = threading.Thread(target=lambda: counts.append(len(users)))
        reader.start()
        poll(lambda: is_waiting(reader))
        may_finish.set()
        reader.join()
    assert counts == [1]
