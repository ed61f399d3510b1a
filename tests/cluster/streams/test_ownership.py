"""A group as one shard: slot assignment, ownership checks, and numbers that are unique across shards."""

from itertools import count

import pytest
from msgspec.structs import replace

from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.generations import raise_generation_floor, skip_lost_generations
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.objects import BlockId, ColdExtent
from durable_streams_cluster.streams.outcomes import Created, NotFound, SlotNotOwned, SlotsAssigned, SlotsConflict
from durable_streams_cluster.streams.state_machine import apply
from durable_streams_cluster.streams.writes import PutGroup
from durable_streams_proto.slots import DIRECTORY_STREAM, MAX_SHARDS, SlotMap, slot_of
from tests.cluster.streams.harness import Machine

SLOT_MAP = SlotMap.even(4)


def assignment(shard: int, shard_count: int = 4) -> c.AssignSlots:
    return c.AssignSlots(shard, shard_count, SlotMap.even(shard_count).ranges_of(shard))


def new_shard(shard: int) -> Machine:
    machine = Machine()
    assert machine.apply(assignment(shard)) == SlotsAssigned()
    return machine


def path_on(shard: int) -> str:
    return next(path for path in map("s{}".format, count()) if SLOT_MAP.shard_of(path) == shard)


def create(path: str) -> c.Create:
    return c.Create(path, "text/plain", None, None, False, b"x", None)


def test_repeated_assignment_succeeds() -> None:
    machine = new_shard(1)
    machine.apply(create(path_on(1)))
    assert machine.apply(assignment(1)) == SlotsAssigned()


@pytest.mark.parametrize("other", [assignment(2), assignment(1, 2), assignment(0, 1)])
def test_rejects_different_assignment(other: c.AssignSlots) -> None:
    machine = new_shard(1)
    before = machine.store.group_state()
    assert machine.apply(other) == SlotsConflict(1, 4)
    assert machine.store.group_state() == before


def test_only_shard_with_data_cannot_become_one_of_several() -> None:
    machine = Machine()
    machine.apply(create("s"))
    assert machine.apply(assignment(0)) == SlotsConflict(0, 1)
    assert machine.apply(assignment(0, 1)) == SlotsAssigned()


@pytest.mark.parametrize("path", [path_on(0), path_on(2), DIRECTORY_STREAM])
def test_rejects_writes_for_other_shards(path: str) -> None:
    machine = new_shard(1)
    append = c.Append(path, "text/plain", b"x", False, None, None)
    for command in (create(path), append, c.Delete(path), c.RenewLease(path), c.ReplaceMetadata(path, "{}")):
        assert machine.apply(command) == SlotNotOwned(slot_of(path), 1)
    assert machine.store.find(path) is None


def test_rejects_commands_for_stored_stream_in_slot_of_other_shard() -> None:
    machine = Machine()
    path = path_on(2)
    machine.apply(create(path))
    ref, _ = machine.lookup(path)
    state = replace(machine.store.group_state(), shard=1, shard_count=4, slots=SLOT_MAP.ranges_of(1))
    machine.store.stage(WriteBatch(), [PutGroup(state)])
    for command in (
        c.Append(path, "text/plain", b"x", False, None, None),
        c.Delete(path),
        c.Touch(path, ref.id),
        c.Expire(path, ref.id, 0),
        c.Pack(path, ref.id, 0, 1, b""),
        c.Offload(ColdExtent(0, 1, BlockId(ref, 0, 1), 1, 0, 1, b"", 0, 0, 0, False)),
        c.Unpin(path, ref),
        c.ConfirmUnpin(ref),
    ):
        applied = apply(machine.store, command, c.Stamp(0, 0))
        assert applied.outcome == SlotNotOwned(ref.slot, 1)
        assert not applied.writes


def test_missing_stream_in_owned_slot_is_not_found() -> None:
    assert new_shard(1).apply(c.Append(path_on(1), "text/plain", b"x", False, None, None)) == NotFound()


def test_shard_zero_owns_the_directory() -> None:
    assert isinstance(new_shard(0).apply(create(DIRECTORY_STREAM)), Created)


@pytest.mark.parametrize("shard", range(4))
def test_ids_and_generations_are_congruent_to_the_shard_number(shard: int) -> None:
    machine = new_shard(shard)
    first = shard or MAX_SHARDS
    for index in range(3):
        path = f"{path_on(shard)}/-/{index}"
        machine.apply(create(path))
        ref, meta = machine.lookup(path)
        assert ref.id == meta.generation == first + index * MAX_SHARDS


def test_generation_after_raised_floor_is_higher_and_unique() -> None:
    state = raise_generation_floor(GroupState(shard=1, shard_count=4), 1027)
    assert state.next_number(state.generation_floor) == 1281
    assert raise_generation_floor(state, 3) == state


def test_recovered_shard_does_not_reuse_lost_stream_ids() -> None:
    stream_id, _ = skip_lost_generations(GroupState(shard=1, shard_count=4), 0).allocate_stream_id()
    assert stream_id > 10**13
    assert stream_id % MAX_SHARDS == 1
