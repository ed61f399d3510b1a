"""Atomic replacement of the file of the offset store."""

import errno
import os
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from durable_streams_client import FileOffsetStore
from durable_streams_common import fsync

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs symbolic links and permission bits")


async def test_failed_save_keeps_previous_value(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_fd: int) -> None:
        raise OSError(errno.ENOSPC, "disk full")

    store = FileOffsetStore(tmp_path / "offsets")
    await store.save("name", "old")
    files = set(tmp_path.iterdir())
    monkeypatch.setattr(fsync, "full_fsync", fail)
    with pytest.raises(OSError, match="disk full"):
        await store.save("name", "new")
    assert (await store.load("name")) == "old"
    assert set(tmp_path.iterdir()) == files


@posix_only
async def test_save_follows_symlink_and_keeps_mode(tmp_path: Path) -> None:
    target = tmp_path / "target"
    link = tmp_path / "link"
    link.symlink_to(target)
    await FileOffsetStore(link).save("first", "1")
    target.chmod(0o640)
    await FileOffsetStore(link).save("second", "2")
    assert await FileOffsetStore(target).load("second") == "2"
    assert target.stat().st_mode & 0o777 == 0o640
    assert {path.name for path in tmp_path.iterdir()} == {"link", "target", "target.lock"}


@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="only root can change the owner of a file")
@pytest.mark.parametrize("may_chown", [True, False])
async def test_save_keeps_owner_or_drops_group_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, may_chown: bool
) -> None:
    path = tmp_path / "offsets"
    path.write_text("{}")
    path.chmod(0o660)
    os.chown(path, 1234, 5678)
    if not may_chown:
        monkeypatch.setattr(os, "fchown", Mock(side_effect=PermissionError))
    await FileOffsetStore(path).save("name", "1")
    status = path.stat()
    expected = (1234, 5678, 0o660) if may_chown else (0, os.getegid(), 0o600)
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == expected


@posix_only
def test_writes_into_directory_that_cannot_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", Mock(return_value=False))  # Root can read every directory.
    monkeypatch.setattr(fsync, "fsync_directory", Mock(side_effect=PermissionError))
    with fsync.open_atomic(tmp_path / "file") as file:
        file.write(b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


async def test_keeps_files_with_similar_names(tmp_path: Path) -> None:
    suffixes = (".tmp", ".new", ".part", ".20270101.part", ".lock")
    neighbors = [tmp_path / f"offsets.json{suffix}" for suffix in suffixes]
    for neighbor in neighbors:
        neighbor.write_text("mine")
    await FileOffsetStore(tmp_path / "offsets.json").save("name", "1")
    assert [neighbor.read_text() for neighbor in neighbors] == ["mine"] * len(neighbors)


@posix_only
async def test_deletes_only_its_own_leftover_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "offsets.json"
    with fsync.open_atomic(path) as crashed:
        leftover = Path(crashed.name)
    path.unlink()
    leftover.touch()
    with fsync.open_atomic(tmp_path / "other.json"):
        await FileOffsetStore(path).save("name", "1")
    assert {entry.name for entry in tmp_path.iterdir()} == {"offsets.json", "offsets.json.lock", "other.json"}
