"""Batches, with workers in Python over both transports, and in JavaScript."""

import json
import subprocess
import sys
import tempfile
import time
from itertools import batched
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import pytest

from durable_streams_client import sync
from tests.support import npm
from tests.support.server_process import LOOPBACK

pytestmark = pytest.mark.integration

HERE = Path(__file__).parent
TIMEOUT_S = 90


class Options(NamedTuple):
    batch_size: int = 1000
    concurrency: int = 10
    max_attempts: int = 2
    failing_calls: int = 0
    """The number of first calls that fail, as during an outage of the handler's database."""
    committed: str = ""
    """The position up to which the handler omits messages."""
    is_json: bool = True
    is_killing: bool = True
    """Whether the message ``kill`` kills the worker."""


class Backlog:
    """A subscription with one stream, and the workers that drain it."""

    def __init__(self, client, command):
        self.client = client
        self._command = command
        self.name = uuid4().hex
        self.subscription = client.subscription(self.name)
        self.subscription.create(f"{self.name}/*", shared=True, lease_s=1)
        self.stream = client.stream(f"{self.name}/a")
        self.crash_count = 0

    def fill(self, *appends, content_type="application/json"):
        """Append each list as the messages of one append, or each string as text."""
        self.stream.create(content_type=content_type)
        for append in appends:
            self.stream.append(append if isinstance(append, str) else json.dumps(append).encode())

    def drain(self, **options):
        """Run workers until no work is left, and return their batches."""
        arguments = [*self._command, self.name, json.dumps(Options(**options)._asdict())]
        deadline_s = time.monotonic() + TIMEOUT_S
        with tempfile.TemporaryFile("a+") as output:
            while self._has_backlog():
                with subprocess.Popen(arguments, stdout=output) as worker:
                    while worker.poll() is None and self._has_backlog() and time.monotonic() < deadline_s:
                        time.sleep(0.05)
                    self.crash_count += worker.poll() is not None
                    worker.kill()
                assert time.monotonic() < deadline_s
            output.seek(0)
            return [json.loads(line) for line in output]

    def crash_once(self):
        arguments = [*self._command, self.name, json.dumps(Options()._asdict())]
        assert subprocess.run(arguments, capture_output=True, timeout=TIMEOUT_S, check=False).returncode < 0

    def read_dead_letters(self):
        letters = self.client.stream(f"{self.stream.path}.dead-letters/{self.name}").read_all().json()
        return [message for letter in letters for message in json.loads(letter["data"])]

    def _has_backlog(self):
        return any(stream.backlog_bytes for stream in self.subscription.read().streams)


@pytest.fixture(scope="module", params=["grpc", "http", "javascript"])
def command(request, server):
    if request.param == "javascript":
        with npm.workspace(HERE / "batch_worker.mjs") as folder:
            yield [*npm.commands()[0], str(folder / "batch_worker.mjs"), server.url]
    else:
        target = server.url if request.param == "http" else f"{LOOPBACK}:{server.ports['grpc']}"
        yield [sys.executable, str(HERE / "batch_worker.py"), target]


@pytest.fixture
def backlog(server, command):
    with sync.Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        yield Backlog(client, command)


def split(messages, size):
    return list(batched(messages, size, strict=False))


def list_processed(batches):
    return [message for batch in batches if not batch["failed"] for message in batch["messages"]]


def test_batches_span_and_split_appends_in_order(backlog):
    messages = [{"n": number, "text": 'a,]"\\'} for number in range(40)]
    backlog.fill(messages[:1], messages[1:4], messages[4:5], messages[5:30], messages[30:33], *split(messages[33:], 1))
    batches = backlog.drain(batch_size=10)
    assert [len(batch["messages"]) for batch in batches] == [5, 10, 10, 10, 5]
    assert list_processed(batches) == messages
    positions = [batch["position"] for batch in batches]
    assert positions == sorted(set(positions))
    assert positions[-1] == f"{backlog.stream.head().offset}_0000000000"


def test_handler_tells_the_appends_of_other_streams_apart(backlog):
    appends = ["a", "b\nc", ",", "[d]", " é "]
    backlog.fill(*appends, content_type="text/plain")
    assert [batch["messages"] for batch in backlog.drain(batch_size=3, is_json=False)] == [appends[:3], appends[3:]]


def test_state_events_are_batched_although_http_adds_their_offsets(backlog):
    events = [{"type": "row", "key": str(n), "value": n, "headers": {"operation": "insert"}} for n in range(9)]
    backlog.fill(events[:2], *split(events[2:], 1))
    batches = backlog.drain(batch_size=5)
    assert [[event["value"] for event in batch["messages"]] for batch in batches] == [[0, 1, 2, 3, 4], [5, 6, 7, 8]]


@pytest.mark.parametrize("per_append", [1, 12])
def test_batch_is_bounded_in_bytes_by_the_number_of_slots(backlog, per_append):
    messages = [f"{number:05}" * 1000 for number in range(12)]
    backlog.fill(*split(messages, per_append))
    batches = backlog.drain(concurrency=1024)  # Each slot may hold 16 KiB.
    assert [len(batch["messages"]) for batch in batches] == [3, 3, 3, 3]
    assert list_processed(batches) == messages


def test_position_omits_the_committed_messages_of_another_split(backlog):
    backlog.fill([0, 1], [2], [3, 4, 5], [6])
    end = backlog.stream.read(limit=4).next_offset
    batches = backlog.drain(committed=f"{end}_0000000001")
    assert [batch["messages"] for batch in batches] == [[5, 6]]
    backlog.stream.delete()
    backlog.fill([7])
    assert list_processed(backlog.drain(committed=batches[-1]["position"])) == [7]


def test_raising_message_is_the_only_dead_letter_of_its_batch(backlog):
    messages = [*range(617), "raise", *range(618, 3000)]
    backlog.fill(*split(messages, 20))
    batches = backlog.drain()
    assert backlog.read_dead_letters() == ["raise"]
    assert list_processed(batches) == [message for message in messages if message != "raise"]
    assert [batch["attempt"] for batch in batches if batch["messages"] == ["raise"]] == [1, 2]
    assert {batch["attempt"] for batch in batches if batch["messages"] != ["raise"]} == {1}
    assert len(batches) < 30


def test_worker_is_fast_again_after_an_outage_of_its_handler(backlog):
    backlog.fill(*split(list(range(3000)), 50))
    batches = backlog.drain(failing_calls=12, max_attempts=5)
    assert list_processed(batches) == list(range(3000))
    assert len(batches) < 20


@pytest.mark.parametrize(
    ("batch_size", "count", "crash_count"),
    [
        (20, 20, 4),
        pytest.param(1, 20, 3, marks=pytest.mark.nightly(part="interop")),
        pytest.param(1000, 1000, 4, marks=pytest.mark.nightly(part="interop")),
    ],
)
def test_killing_message_is_the_only_dead_letter_and_kills_one_more_worker(backlog, batch_size, count, crash_count):
    messages = [*range(count - 5), "kill", *range(count, 2 * count)]
    backlog.fill(*split(messages, 5))
    batches = backlog.drain(batch_size=batch_size)
    assert backlog.read_dead_letters() == ["kill"]
    assert list_processed(batches) == [message for message in messages if message != "kill"]
    assert {batch["attempt"] for batch in batches if not batch["failed"]} == {1}
    assert backlog.crash_count == crash_count
    assert len(batches) <= count + 10 or batch_size == 1, "only the lost batch is processed singly"


@pytest.mark.parametrize("batch_size", [1, 2, 1000])
def test_successor_of_any_size_processes_only_the_lost_batch_singly(backlog, batch_size):
    backlog.fill([0, 1, 2, "kill"])
    backlog.crash_once()
    backlog.fill(list(range(10, 20)))
    batches = backlog.drain(batch_size=batch_size, failing_calls=1, is_killing=False)
    assert [(batch["messages"], batch["attempt"]) for batch in batches[:2]] == [([0], 1), ([0], 2)]
    assert [len(batch["messages"]) for batch in batches[1:6]] == [1, 1, 1, 1, min(batch_size, 10)]
