"""A corrupt store is marked and moved aside as a unit, up to a limited number of times."""

from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.storage import quarantine


def create_store_files(directory: Path) -> None:
    (directory / "db").mkdir()
    (directory / "db" / "000012.log").write_bytes(b"bytes")
    (directory / "synced-batch").write_bytes(b"seq")
    (directory / "format").write_bytes(b"1")
    (directory / "identity").write_bytes(b"id")


def test_marked_store_is_rejected_until_moved_aside(tmp_path: Path) -> None:
    create_store_files(tmp_path)
    quarantine.check_not_marked(tmp_path)
    quarantine.mark_corrupt(tmp_path, "000012.log is corrupt")
    for _ in range(2):
        with pytest.raises(CorruptData, match=r"^000012\.log is corrupt$"):
            quarantine.check_not_marked(tmp_path)
    destination = quarantine.move_aside(tmp_path)
    quarantine.check_not_marked(tmp_path)
    assert destination == tmp_path / "quarantine-1"
    assert (destination / "db" / "000012.log").read_bytes() == b"bytes"
    assert (destination / "format").read_bytes() == b"1", "the format file may be the corrupt one"
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["identity", "quarantine-1"]


def test_interrupted_move_keeps_marker_and_can_be_repeated(tmp_path: Path) -> None:
    create_store_files(tmp_path)
    quarantine.mark_corrupt(tmp_path, "corrupt")
    (tmp_path / "quarantine-1").mkdir()
    (tmp_path / "db").rename(tmp_path / "quarantine-1" / "db")
    with pytest.raises(CorruptData):
        quarantine.check_not_marked(tmp_path)
    assert quarantine.move_aside(tmp_path) == tmp_path / "quarantine-2"
    assert not (tmp_path / "synced-batch").exists()
    quarantine.check_not_marked(tmp_path)


def test_limits_number_of_quarantined_stores(tmp_path: Path) -> None:
    for number in (1, 2):
        quarantine.check_limit(tmp_path)
        (tmp_path / f"quarantine-{number}").mkdir()
    with pytest.raises(StorageError, match="contains the quarantined stores quarantine-1 and quarantine-2") as raised:
        quarantine.check_limit(tmp_path)
    assert not isinstance(raised.value, CorruptData)


def test_marker_io_errors_raise_storage_error(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match=r"cannot write .*/needs-repair:"):
        quarantine.mark_corrupt(tmp_path / "nowhere", "x")
    (tmp_path / "needs-repair").mkdir()
    with pytest.raises(StorageError, match=r"cannot read .*/needs-repair:"):
        quarantine.check_not_marked(tmp_path)
    with pytest.raises(StorageError, match="cannot quarantine the corrupt store"):
        quarantine.move_aside(tmp_path)
