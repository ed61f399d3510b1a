"""Job markers in the state machine."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import outcomes as o
from durable_streams_cluster.streams.user_metadata import JobMarker
from durable_streams_cluster.streams.view import current_user_metadata
from tests.cluster.streams.harness import Machine

JSON = "application/json"
RUNNING = b'{"$attempt":1,"status":"running"}'
INTERRUPTED = b'{"$attempt":1,"status":"interrupted","reason":"%b"}' % (b"x" * 200)


def acquire(epoch: int, final_message: bytes = b"0") -> c.RenewLease:
    return c.RenewLease("s", c.LeaseHolder("$attempt", epoch), 5_000, final_message, JSON)


def batch(seq: int, body: bytes, *, epoch: int = 1, producer_id: str = "$attempt") -> c.Append:
    return c.Append("s", JSON, body, False, None, c.Producer(producer_id, epoch, seq))


def start(max_bytes: int | None = None) -> Machine:
    machine = Machine()
    machine.apply(c.Create("s", JSON, None, None, False, b"0", None, owner="ann", max_bytes=max_bytes))
    machine.apply(acquire(1))
    return machine


def stored_marker(machine: Machine) -> JobMarker | None:
    return current_user_metadata(machine.store, *machine.lookup("s")).job_marker


def test_markers_in_one_log_entry_keep_the_start_of_the_attempt() -> None:
    machine = start()
    machine.apply_run([batch(0, RUNNING), batch(1, b"1"), batch(2, INTERRUPTED)])
    assert stored_marker(machine) == JobMarker(1, "interrupted", "x" * 200, 1)


@pytest.mark.parametrize(
    "command",
    [
        batch(0, RUNNING, producer_id="other"),
        batch(0, RUNNING + b",1"),
        batch(0, b'{"$attempt":1,"output":%b}' % RUNNING),
        batch(0, b'{"$attempt":1,"status":"unknown"}'),
        batch(0, b'{"$attempt":1,"status":"failed","reason":"\\ud800"}'),
        batch(0, b'{"$attempt":1,"status":"failed","reason":"%b"}' % (b"x" * 1024)),
        batch(0, b'{"$attempt":1,"status":"failed","reason":"%b"}' % (b"\x7f" * 900)),  # 5.4 kB in a header.
    ],
)
def test_other_appends_are_not_markers(command: c.Append) -> None:
    machine = start()
    assert isinstance(machine.apply(command), o.Appended)
    assert stored_marker(machine) is None


@pytest.mark.parametrize("limit", ["size", "quota"])
def test_full_stream_accepts_only_the_last_marker_of_an_attempt(limit: str) -> None:
    machine = start(max_bytes=40 if limit == "size" else None)
    machine.apply(batch(0, RUNNING))
    quota = c.AppendQuota(machine.lookup("s")[0].id, 1) if limit == "quota" else None
    rejection = o.StreamFull if limit == "size" else o.QuotaExceeded
    marker = replace(batch(0, INTERRUPTED, epoch=2), quota=quota)
    assert isinstance(machine.apply(marker), rejection)
    assert isinstance(machine.apply(replace(marker, release_lease=True)), o.Appended)

    assert isinstance(machine.apply(replace(acquire(3), quota=quota)), rejection)
    machine.apply(replace(acquire(3, b""), quota=quota))
    marker = replace(batch(0, INTERRUPTED, epoch=3), quota=quota)
    assert isinstance(machine.apply(replace(marker, release_lease=True)), rejection)
    assert isinstance(machine.apply(replace(marker, close=True)), o.Appended)
