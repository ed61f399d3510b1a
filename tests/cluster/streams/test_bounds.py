"""Limits that the state machine enforces itself, so that all replicas enforce them identically."""

import pytest

from durable_streams_cluster.common.limits import MAX_FORKS_PER_STREAM, MAX_PRODUCERS_PER_STREAM
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import forks, retention
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART, START
from durable_streams_cluster.streams.outcomes import Appended, Created, ForkRejected, StreamFull, TooManyProducers
from tests.cluster.streams.harness import Machine


def produce(machine: Machine, number: int, seq: int = 0) -> object:
    producer = c.Producer(f"p{number}", 0, seq)
    return machine.apply(c.Append("s", "text/plain", b"x", False, None, producer))


def create(path: str, fork: c.Fork | None = None) -> c.Create:
    return c.Create(path, "text/plain", None, None, False, b"", fork)


def test_limits_producers_per_stream() -> None:
    machine = Machine(step_length=None)
    machine.apply(create("s"))
    for number in range(MAX_PRODUCERS_PER_STREAM):
        assert isinstance(produce(machine, number), Appended)
    assert produce(machine, MAX_PRODUCERS_PER_STREAM) == TooManyProducers(MAX_PRODUCERS_PER_STREAM)
    repeated = produce(machine, 0)
    assert isinstance(repeated, Appended), "known producers can continue"
    assert repeated.duplicate
    assert isinstance(produce(machine, 0, seq=1), Appended)
    assert isinstance(machine.apply(c.Append("s", "text/plain", b"x", False, None, None)), Appended)


def test_limits_forks_per_stream() -> None:
    machine = Machine(step_length=None)
    machine.apply(create("s"))
    for number in range(MAX_FORKS_PER_STREAM):
        assert isinstance(machine.apply(create(f"f{number}", c.Fork("s", None, 0))), Created)
    rejected = machine.apply(create("more", c.Fork("s", None, 0)))
    assert isinstance(rejected, ForkRejected)
    assert rejected.field == "Stream-Forked-From"
    machine.apply(c.Delete("f7"))
    assert isinstance(machine.apply(create("more", c.Fork("s", None, 0))), Created)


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
    assert machine.lookup("s")[1].stored_bytes == 0, "deleting the last fork frees all trimmed data"


def test_limits_steps_of_sub_offset_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every replica runs the scan and applies nothing else meanwhile. Unlimited, it takes seconds for 16 MiB."""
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
