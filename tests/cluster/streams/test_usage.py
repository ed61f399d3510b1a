"""The charges for data that forks retain."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import QuotaExceeded
from durable_streams_cluster.streams.retention import MAX_GAPS
from durable_streams_cluster.streams.usage import ZERO_USAGE, OwnerUsage
from tests.cluster.streams.harness import Machine
from tests.cluster.streams.shards import append, create


def with_source(step_length: int | None = 1) -> Machine:
    """Return a machine in which ``owner`` has the stream ``s``, with appends of 1, 10 and 100 bytes."""
    machine = Machine(step_length)
    machine.apply(replace(create("s", b"x"), owner="owner"))
    for size in (10, 100):
        machine.apply(append("s", b"x" * size))
    return machine


def fork(path: str, source: str = "s", at: Offset | None = None, sub_offset: int = 0) -> c.Create:
    """Return the command that creates a fork, whose owner has the same name as the fork."""
    return replace(create(path), fork=c.Fork(source, at, sub_offset), owner=path)


def stored_bytes(machine: Machine) -> int:
    return sum(len(record.body) for ref in machine.refs for record in machine.store.records_after(ref, 0))


def test_rejects_fork_whose_inherited_data_exceeds_quota() -> None:
    machine = with_source()
    assert machine.apply(replace(fork("f"), quota=c.Quota(None, 110))) == QuotaExceeded("bytes", 0, 110)
    machine.apply(replace(fork("f"), quota=c.Quota(None, 111)))
    machine.apply(c.Delete("s"))
    assert (machine.store.usage("owner"), machine.store.usage("f")) == (ZERO_USAGE, OwnerUsage(1, 111))


def test_charges_fork_for_its_part_of_append_that_it_splits() -> None:
    machine = with_source()
    machine.apply(fork("f", at=Offset(1, 11), sub_offset=1))
    assert machine.store.usage("f").stored_bytes == 12


@pytest.mark.parametrize("step_length", [1, None], ids=["committed", "staged"])
@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_keeps_only_data_that_remaining_forks_pay_for(order: tuple[str, ...], step_length: int | None) -> None:
    machine = with_source(step_length)
    positions = {"a": 1, "b": 11, "c": 111}
    machine.apply(fork("empty", at=START))
    for path, position in positions.items():
        machine.apply(fork(path, at=Offset(1, position)))
    machine.apply(c.Delete("s"))
    for path in order:
        machine.apply(c.Delete(path))
        del positions[path]
        assert stored_bytes(machine) == max(positions.values(), default=0)
        assert {name: machine.store.usage(name).stored_bytes for name in positions} == positions


def test_charges_fork_of_fork_for_all_that_its_source_retains() -> None:
    machine = with_source()
    for command in (fork("f"), fork("g", "f", at=START), c.Delete("f"), c.Delete("s")):
        machine.apply(command)
    assert machine.store.usage("g").stored_bytes == stored_bytes(machine) == 111


def test_charges_trimmed_data_only_to_forks_that_keep_it() -> None:
    machine = with_source()
    trim = c.Trim("s", machine.lookup("s")[0].id, 11)
    for command in (fork("old", at=Offset(1, 1)), trim, fork("new"), c.Delete("old")):
        machine.apply(command)
    assert machine.store.usage("owner").stored_bytes == 100
    assert machine.store.usage("new").stored_bytes == stored_bytes(machine) == 101


def test_frees_deleted_data_even_after_maximum_number_of_gaps() -> None:
    machine = Machine()
    machine.apply(create("s"))
    for number in range(MAX_GAPS + 1):
        for command in (append("s", b"k"), fork(f"f{number}"), append("s", b"trimmed")):
            machine.apply(command)
        ref, meta = machine.lookup("s")
        machine.apply(c.Trim("s", ref.id, meta.tail))
    machine.apply(c.Delete("s"))
    assert stored_bytes(machine) == MAX_GAPS + 1
