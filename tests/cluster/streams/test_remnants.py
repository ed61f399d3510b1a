"""Deleted and trimmed data leaves no bytes in live keys, which a purge could not erase."""

from itertools import product

import pytest
from msgspec.structs import replace

from durable_streams_cluster.streams import blocks, forks, packing, read
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.offsets import START, Offset
from tests.cluster.streams.harness import Machine
from tests.support.generators import run_to_completion
from tests.support.virtual_time_node import append, create


def stored_bytes(machine: Machine) -> bytes:
    machine.end_step(check_all_content=True)
    return b"".join(
        key + (blocks.decode_block(value).body if blocks.is_intact(value) else value) for key, value in machine.dump()
    )


def content(machine: Machine, path: str) -> bytes:
    ref, meta = machine.lookup(path)
    return b"".join(record.load().body for record in read.records(machine.store, ref, meta, meta.head))


@pytest.mark.parametrize(("repeats", "state"), [*product([1, 25_000], ["staged", "committed"]), (1, "packed")])
@pytest.mark.parametrize("step_count", range(1, 6))
def test_record_keeps_only_bytes_that_are_readable(repeats: int, state: str, step_count: int) -> None:
    markers = {letter: f"<{letter}{letter}>".encode() for letter in "abcdef"}
    size = 4 * repeats

    def data(letters: str) -> bytes:
        return b"".join(markers[letter] * repeats for letter in letters)

    steps: list[tuple[c.Command, dict[str, str]]] = [
        (c.Trim("s", 1, 4 * size), {"s": "ef", "long": "abc", "short": "a"}),
        (c.Trim("s", 1, 5 * size), {"s": "f", "long": "abc", "short": "a"}),
        (c.Delete("long"), {"s": "f", "short": "a"}),
        (c.Delete("s"), {"short": "a"}),
        (c.Delete("short"), {}),
    ]
    dumps = []
    for is_one_batch in (True, False):
        machine = Machine(step_length=None)
        machine.apply(create("s"))
        machine.apply_run([append("s", data(letters)) for letters in ("ab", "c", "d", "e", "f")])
        machine.apply(create("long", fork=c.Fork("s", Offset(1, 3 * size), 0)))
        machine.apply(create("short", fork=c.Fork("s", START, size)))
        if state != "staged":
            machine.end_step()
        if state == "packed":
            pack = run_to_completion(
                packing.build_pack(machine.store.committed, *machine.lookup("s"), 2_000, min_bytes=1)
            )
            assert pack is not None
            machine.apply(pack)
            assert machine.lookup("s")[1].packed
        for command, _ in steps[:step_count]:
            if not is_one_batch:
                machine.end_step()
            machine.apply(command)
        stored = stored_bytes(machine)
        readable = steps[step_count - 1][1]
        assert {letter for letter, marker in markers.items() if marker in stored} == set("".join(readable.values()))
        assert all(content(machine, path) == data(letters) for path, letters in readable.items())
        dumps.append(machine.dump())
    assert dumps[0] == dumps[1], "replicas may batch commands differently"


def test_fork_inside_large_append_retains_only_that_append() -> None:
    machine = Machine()
    size = forks.MAX_CUT_APPEND_BYTES + 1
    machine.apply(create("s"))
    machine.apply_run([append("s", b"x" * size), append("s", b"secret")])
    machine.apply(create("f", fork=c.Fork("s", START, 1)))
    machine.apply(c.Delete("s"))
    assert b"secret" not in stored_bytes(machine)
    assert machine.lookup("s")[1].own_data_bytes == size


def test_soft_deleted_source_keeps_only_its_path_and_inherited_data() -> None:
    machine = Machine()
    for command in (
        replace(create("source", ttl_s=5), body=b"inherited", owner="secret", user_metadata='{"secret":1}'),
        create("f", fork=c.Fork("source", None, 0)),
        c.RenewLease("source", c.LeaseHolder("secret-holder", 0), 1_000, b"secret", "text/plain"),
        c.Append("source", "text/plain", b"secret", True, b"secret", c.Producer("secret", 0, 0)),
        c.Delete("source"),
    ):
        machine.apply(command)
    assert b"secret" not in stored_bytes(machine)
    assert content(machine, "f") == b"inherited"
    ref, meta = machine.lookup("f")
    machine.apply(c.Expire("f", ref.id, meta.touched_at))
    assert [key for key, _ in machine.dump()] == [b"G"]


def test_compaction_removes_superseded_append_from_shared_record() -> None:
    machine = Machine()
    machine.apply(create("s"))
    machine.apply_run([append("s", b"secret"), append("s", b"kept")])
    machine.apply(c.Compact("s", 1, 0, (), upto=6))
    assert b"secret" not in stored_bytes(machine)
    assert content(machine, "s") == b"kept"
