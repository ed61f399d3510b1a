"""Limits that the state machine enforces itself, so that all replicas enforce them identically."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import forks, retention, state_machine
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART, START
from durable_streams_cluster.streams.outcomes import Appended, Created, ForkRejected, ForkUnresolved, StreamFull
from tests.cluster.streams.harness import Machine
from tests.support.generators import run_to_completion


def produce(machine: Machine, number: int, seq: int = 0) -> object:
    producer = c.Producer(f"p{number}", 0, seq)
    return machine.apply(c.Append("s", "text/plain", b"x", False, None, producer))


def create(path: str, fork: c.Fork | None = None) -> c.Create:
    return c.Create(path, "text/plain", None, None, False, b"", fork)


def test_stream_accepts_any_number_of_producers() -> None:
    """Regression: after 10,000 producer IDs, a stream rejected new ones permanently."""
    machine = Machine(step_length=None)
    machine.apply(create("s"))
    for number in range(10_001):
        assert isinstance(produce(machine, number), Appended)
    repeated = produce(machine, 0)
    assert isinstance(repeated, Appended)
    assert repeated.duplicate


def test_stream_accepts_any_number_of_forks() -> None:
    """Regression: any reader could make a stream unforkable by creating 10,000 forks of it."""
    machine = Machine(step_length=None)
    machine.apply(create("s"))
    for number in range(10_001):
        assert isinstance(machine.apply(create(f"f{number}", c.Fork("s", None, 0))), Created)


@pytest.mark.parametrize(("position", "sub_offset"), [(0, 2), (2, 0), (4, 0), (4, 1), (4, 9), (8, 0)])
def test_applying_fork_reads_no_record(monkeypatch: pytest.MonkeyPatch, position: int, sub_offset: int) -> None:
    """Regression: each of a thousand forks in one entry could make every replica read and search a large append."""
    machine = Machine()
    machine.apply(create("s"))
    machine.apply_run([c.Append("s", "text/plain", b"abcd", False, None, None)] * 2)
    fork = c.Fork("s", machine.lookup("s")[1].offset_at(position), sub_offset)
    resolved = run_to_completion(forks.resolve_fork_point(machine.store, fork, forks.ScanCache()))
    for method in ("scan", "first_key"):
        monkeypatch.setattr(machine.kv, method, lambda *_, **__: pytest.fail("applying the fork read a record"))

    def apply(resolved_fork: c.ResolvedFork | None) -> object:
        command = replace(create("f", fork), resolved_fork=resolved_fork)
        return state_machine.apply(machine.store, command, c.Stamp(0, 0)).outcome

    assert isinstance(apply(resolved), ForkRejected if position == 2 or sub_offset == 9 else Created)
    for unusable in (None, c.ResolvedFork(source_id=99, position=1)):
        assert isinstance(apply(unusable), Created if position == 8 else ForkUnresolved)


def test_limits_gaps_per_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_GAPS", 1)
    machine = Machine()
    machine.apply(create("s"))
    for number in range(3):
        for body in (b"fork", b"rest"):
            machine.apply(c.Append("s", "text/plain", body, False, None, None))
            if body == b"fork":
                machine.apply(create(f"f{number}", c.Fork("s", None, 0)))
        ref, meta = machine.lookup("s")
        machine.apply(c.Trim("s", ref.id, meta.tail))
    assert len(machine.lookup("s")[1].gaps) == 1
    assert [body for _, body in machine.read("f2", machine.lookup("f2")[1].head_offset)] == [b"fork"]
    for number in range(3):
        machine.apply(c.Delete(f"f{number}"))
    assert machine.lookup("s")[1].own_data_bytes == 0, "deleting the last fork frees all trimmed data"


def test_limits_steps_of_sub_offset_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unlimited, the scan takes seconds for 16 MiB."""
    monkeypatch.setattr(forks, "MAX_SCAN_STEPS", 7)
    machine = Machine(step_length=None)
    json = "application/json"
    machine.apply(c.Create("s", json, None, None, False, b'[[1],[2]],{"a":[],"b":{}},' + b"1," * 5 + b"1", None))

    def fork(path: str, messages: int) -> object:
        return machine.apply(c.Create(path, json, None, None, False, b"", c.Fork("s", START, messages)))

    assert isinstance(fork("near", 3), Created)
    rejected = fork("far", 4)
    assert rejected == ForkRejected("Stream-Fork-Sub-Offset", "requires scanning too many JSON values in one append")


@pytest.mark.parametrize(("body", "fits"), [(b"", True), (b"x", True), (b"xx", False)])
def test_tail_cannot_exceed_maximum_offset(body: bytes, fits: bool) -> None:
    machine = Machine(step_length=None)
    machine.apply(create("s"))
    machine.apply(c.Append("s", "text/plain", b"x", False, None, None))
    ref, meta = machine.lookup("s")
    meta = type(meta)(
        **{field: getattr(meta, field) for field in meta.__struct_fields__} | {"tail": MAX_OFFSET_PART - 1}
    )
    assert retention.max_tail(meta) == MAX_OFFSET_PART
    assert retention.size_limit(meta) == MAX_OFFSET_PART
    machine.store._metas[ref] = meta
    outcome = machine.apply(c.Append("s", "text/plain", body, True, None, None))
    assert isinstance(outcome, Appended if fits else StreamFull)
