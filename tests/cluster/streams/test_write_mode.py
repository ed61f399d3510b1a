"""The commands that each write mode accepts."""

from durable_streams_cluster.streams.commands import Create, SetWriteMode, WriteMode
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.outcomes import ReadOnly
from durable_streams_cluster.streams.recovery import RestorePoint, restore_group
from durable_streams_cluster.streams.write_mode import check_writable, set_write_mode
from durable_streams_cluster.streams.writes import PutGroup
from durable_streams_proto.slots import REVOCATION_STREAM

REVOCATION = Create(REVOCATION_STREAM, "application/json", None, None, False, b"", None)


def change_mode(state: GroupState, mode: WriteMode) -> GroupState:
    _, (write,) = set_write_mode(state, SetWriteMode(mode))
    assert isinstance(write, PutGroup)
    return write.state


def test_successor_of_a_split_rejects_revocations_until_it_has_been_writable() -> None:
    sealed = GroupState(write_mode=WriteMode.SEALED)
    successor = restore_group(sealed, RestorePoint("backup", 0, predecessor="old"), jitter=0)
    assert check_writable(successor, REVOCATION) == ReadOnly(is_tentative=True)
    successor = change_mode(successor, WriteMode.READ_ONLY)
    assert check_writable(successor, REVOCATION) == ReadOnly(is_tentative=True)
    successor = change_mode(successor, WriteMode.WRITABLE)
    successor = change_mode(successor, WriteMode.READ_ONLY)
    assert check_writable(successor, REVOCATION) is None


def test_seal_keeps_its_id_until_the_shard_is_unsealed() -> None:
    state = GroupState()
    seal_ids = []
    for mode in (WriteMode.SEALED, WriteMode.SEALED, WriteMode.READ_ONLY, WriteMode.SEALED):
        _, (write,) = set_write_mode(state, SetWriteMode(mode, unseal=True, seal_id=f"seal-{len(seal_ids)}"))
        assert isinstance(write, PutGroup)
        state = write.state
        seal_ids.append(state.seal_id)
    assert seal_ids == ["seal-0", "seal-0", "", "seal-3"]
