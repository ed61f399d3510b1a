"""Batch sequence keys and the synced-batch file."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.storage.rocksdb.wal_recovery import SyncedBatchFile, check_seq_keys, seq_key
from tests.cluster.storage.crashes import seq_keys_after_loss

# --- Sequence keys


@given(first=st.integers(1, 400), count=st.integers(1, 400), later=st.integers(1, 400))
@settings(deadline=None, derandomize=True)
def test_detects_gap_of_any_length(first: int, count: int, later: int) -> None:
    with pytest.raises(CorruptData, match="has a gap in its writes"):
        check_seq_keys(seq_keys_after_loss(range(first, first + count), first + count - 1 + later), Path("db"))


@given(last_seq=st.integers(0, 400))
@settings(deadline=None, derandomize=True)
def test_accepts_contiguous_seq_keys(last_seq: int) -> None:
    assert check_seq_keys(seq_keys_after_loss(range(0), last_seq), Path("db")) == last_seq


@pytest.mark.parametrize("keys", [range(100, 163), range(100, 165), range(0)])
def test_rejects_wrong_number_of_seq_keys(keys: range) -> None:
    with pytest.raises(CorruptData, match="has a gap in its writes"):
        check_seq_keys([seq_key(seq) for seq in keys], Path("db"))


# --- synced-batch


def test_torn_write_keeps_previous_record(tmp_path: Path) -> None:
    path = tmp_path / "synced-batch"
    synced_file = SyncedBatchFile.open(path, tmp_path / "db")
    for seq in range(1, 8):
        before = path.read_bytes()
        synced_file.persist(seq)
        current = path.read_bytes()
        changed = [offset for offset in range(len(current)) if current[offset] != before[offset]]
        assert changed[-1] - changed[0] < 32, "only one record may be written"
        for torn in range(changed[0], changed[-1] + 1):
            path.write_bytes(current[:torn] + before[torn:])
            assert SyncedBatchFile.open(path, tmp_path / "db").persisted_seq in {seq - 1, seq}
        path.write_bytes(current)
        assert SyncedBatchFile.open(path, tmp_path / "db").persisted_seq == seq
    synced_file.close()
    synced_file.close()


def test_hint_applies_only_if_intact_and_newer(tmp_path: Path) -> None:
    """The hint is not fsynced. If a power loss tears it, the two persisted records still apply."""
    path = tmp_path / "synced-batch"
    synced_file = SyncedBatchFile.open(path, tmp_path / "db")
    synced_file.persist(3)
    synced_file.write_hint(5)
    intact = path.read_bytes()
    reopened = SyncedBatchFile.open(path, tmp_path / "db")
    assert (reopened.persisted_seq, reopened.expected_seq) == (3, 5)
    for torn in (intact[:-1], intact[:-9] + bytes(9), intact[:8192]):
        path.write_bytes(torn)
        reopened = SyncedBatchFile.open(path, tmp_path / "db")
        assert (reopened.persisted_seq, reopened.expected_seq) == (3, 3)
    path.write_bytes(intact)
    synced_file.persist(7)
    reopened = SyncedBatchFile.open(path, tmp_path / "db")
    assert (reopened.persisted_seq, reopened.expected_seq) == (7, 7)
