"""Creation, locking and format versioning of the data directory."""

import errno
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from durable_streams_cluster.common.errors import CorruptData, DataDirLocked, StorageError
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.storage import data_dir
from durable_streams_cluster.storage.data_dir import DataDir, make_directory, write_file_atomic


def test_creates_directory_and_parents(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b" / "c"
    DataDir.open(path).close()
    assert json.loads((path / "format").read_text())["format"] == 1
    assert sorted(entry.name for entry in path.iterdir()) == ["format", "lock"]


def test_reopens_after_close(tmp_path: Path) -> None:
    for _ in range(2):
        DataDir.open(tmp_path).close()


def test_ignores_unrelated_files(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    DataDir.open(tmp_path).close()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_does_not_keep_lock(tmp_path: Path) -> None:
    """Regression: a worker pool outlived its parent and kept the lock, so the node could not restart."""
    directory = DataDir.open(tmp_path)
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(write_fd, b"!")
        signal.pause()
        os._exit(0)
    os.read(read_fd, 1)
    try:
        directory.close()
        DataDir.open(tmp_path).close()
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        os.close(read_fd)
        os.close(write_fd)


def test_lock_is_exclusive(tmp_path: Path) -> None:
    directory = DataDir.open(tmp_path)
    with pytest.raises(DataDirLocked, match=rf"{tmp_path} is in use by another process \(pid {os.getpid()}\)"):
        DataDir.open(tmp_path)
    directory.close()
    directory.close()
    DataDir.open(tmp_path).close()


def test_lock_is_released_when_holder_dies(tmp_path: Path) -> None:
    script = (
        "import sys, pathlib; from durable_streams_cluster.storage.data_dir import DataDir;"
        "held = DataDir.open(pathlib.Path(sys.argv[1])); print('held', flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", script, str(tmp_path)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == b"held\n"
        with pytest.raises(DataDirLocked, match=f"pid {other.pid}"):
            DataDir.open(tmp_path)
        other.kill()
    DataDir.open(tmp_path).close()


def test_rejects_path_that_is_not_a_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(StorageError, match=f"{path} is not a directory"):
            DataDir.open(path)


@pytest.mark.parametrize("error", [PermissionError(13, "Permission denied"), OSError(30, "Read-only file system")])
def test_reports_unwritable_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: OSError) -> None:
    """The error is injected because the tests may run as root, which can write anywhere."""

    def fail(*_: object) -> int:
        raise error

    monkeypatch.setattr(os, "open", fail)
    with pytest.raises(
        StorageError, match=rf"{tmp_path} is not writable by user ID|cannot use the data directory {tmp_path}:"
    ) as raised:
        DataDir.open(tmp_path)
    assert str(error) in str(raised.value)
    assert "Next step: " in str(raised.value)


def test_lock_error_names_lock_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "ftruncate", fail)
    with pytest.raises(StorageError, match=rf"Input/output error: '{tmp_path}/lock'.*Next step: check that this user"):
        DataDir.open(tmp_path)


def test_rejects_newer_format_without_modifying_it(tmp_path: Path) -> None:
    newer = f'{{"format": {FEATURE_LEVEL + 1}}}'
    (tmp_path / "format").write_text(newer)
    with pytest.raises(StorageError, match=rf"this version reads up to {FEATURE_LEVEL}.*start the version"):
        DataDir.open(tmp_path)
    assert (tmp_path / "format").read_text() == newer


def test_applied_level_locks_out_older_builds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    DataDir.open(tmp_path).close()
    newer = FEATURE_LEVEL + 1
    for level, expected in ((0, 1), (1, 1), (newer, newer), (1, newer)):
        data_dir.record_feature_level(tmp_path, level)
        assert json.loads((tmp_path / "format").read_text())["format"] == expected
    with pytest.raises(StorageError, match=f"data format {newer}"):
        DataDir.open(tmp_path)
    monkeypatch.setattr(data_dir, "SUPPORTED_FORMATS", range(1, newer + 1))
    DataDir.open(tmp_path).close()


@pytest.mark.parametrize(
    "text",
    [
        *("", "{", "[]", "{}", "7", '{"format": true}', '{"format": 1.0}', '{"format": null}', '{"format": [1]}'),
        *('{"format": ' + "[" * 100_000, '{"format": ' + "9" * 5_000 + "}", '{"format": "' + "9" * 5_000 + '"}'),
    ],
    ids=lambda text: text[:20],
)
def test_rejects_corrupt_format_file_and_unlocks(tmp_path: Path, text: str) -> None:
    (tmp_path / "format").write_text(text)
    for _ in range(2):  # The second attempt must not raise DataDirLocked.
        with pytest.raises(CorruptData, match=f"{tmp_path / 'format'} is corrupt.*Next step"):
            DataDir.open(tmp_path)
    assert (tmp_path / "format").read_text() == text


@pytest.mark.parametrize("existing", ["db", "synced-batch"])
def test_rejects_data_without_format_file(tmp_path: Path, existing: str) -> None:
    (tmp_path / existing).mkdir()
    with pytest.raises(CorruptData, match=f"format is missing although .* contains {existing}"):
        DataDir.open(tmp_path)


def test_deletes_leftover_temp_format_file(tmp_path: Path) -> None:
    (tmp_path / "format.0123456789abcdef.part").write_text("{")
    DataDir.open(tmp_path).close()
    assert json.loads((tmp_path / "format").read_text())["format"] == 1
    assert not [*tmp_path.glob("*.part")]


@pytest.mark.parametrize("name", ["checkpoint", "inspect"])
def test_deletes_scratch_directory_only_if_a_store_has_left_it(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    with pytest.raises(StorageError, match=f"it contains '{name}'"):
        DataDir.open(tmp_path)
    assert (tmp_path / name).exists()
    (tmp_path / "quarantine-1").mkdir()
    DataDir.open(tmp_path).close()
    assert not (tmp_path / name).exists()


# --- Order of fsync calls


class SyscallRecorder:
    """A recorder of fsync and rename calls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.events: list[tuple[str, Path]] = []
        fsync = os.fsync
        replace = Path.replace

        def record_fsync(fd: int) -> None:
            self.events.append(("fsync", Path(os.readlink(f"/proc/self/fd/{fd}"))))
            fsync(fd)

        def record_replace(path: Path, target: Path) -> Path:
            self.events.append(("replace", target))
            return replace(path, target)

        monkeypatch.setattr(os, "fsync", record_fsync)
        monkeypatch.setattr(Path, "replace", record_replace)


def test_syncs_parent_of_each_new_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = SyscallRecorder(monkeypatch)
    make_directory(tmp_path / "a" / "b")
    assert recorder.events == [("fsync", tmp_path.parent), ("fsync", tmp_path), ("fsync", tmp_path / "a")]


def test_syncs_parent_of_existing_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier process may have died after creating the directory and before syncing its parent."""
    recorder = SyscallRecorder(monkeypatch)
    make_directory(tmp_path)
    assert recorder.events == [("fsync", tmp_path.parent)]


def test_parent_of_existing_directory_may_be_unreadable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(path: Path) -> None:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(data_dir, "sync_directory", fail)
    make_directory(tmp_path)
    with pytest.raises(PermissionError):
        make_directory(tmp_path / "a")


def test_atomic_write_syncs_before_rename(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = SyscallRecorder(monkeypatch)
    write_file_atomic(tmp_path / "x", b"content")
    temporary = recorder.events[0][1]
    assert temporary.match("x.*.part")
    assert recorder.events == [("fsync", temporary), ("replace", tmp_path / "x"), ("fsync", tmp_path)]
    assert (tmp_path / "x").read_bytes() == b"content"


def test_disk_full_error_names_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(OSError, match=r"No space left on device: '.*/x'"):
        write_file_atomic(tmp_path / "x", b"content")


def test_atomic_write_does_not_follow_symlink(tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.write_text("unchanged")
    (tmp_path / "x").symlink_to(other)
    write_file_atomic(tmp_path / "x", b"content")
    assert other.read_text() == "unchanged"
    assert (tmp_path / "x").read_bytes() == b"content"


def test_new_store_does_not_inherit_completed_purges(tmp_path: Path) -> None:
    for is_new in (True, False):
        (tmp_path / "erased").write_text('{"started_ms": 1, "purge": 5}')
        DataDir.open(tmp_path).close()
        assert (tmp_path / "erased").exists() != is_new


@pytest.mark.parametrize("name", ["lock", "db/rocksdict-config.json", "synced-batch", "ballast"])
def test_refuses_symbolic_link_at_file_that_is_overwritten(tmp_path: Path, name: str) -> None:
    target = tmp_path / "target"
    target.write_text("unchanged")
    directory = tmp_path / "data"
    DataDir.open(directory).close()
    (directory / "db").mkdir()
    (directory / name).unlink(missing_ok=True)
    (directory / name).symlink_to(target)
    with pytest.raises(StorageError, match=f"data/{name}.*remove the symbolic link"):
        DataDir.open(directory)
    assert target.read_text() == "unchanged"


def test_new_feature_level_keeps_creation_time(tmp_path):
    DataDir.open(tmp_path).close()
    os.utime(tmp_path / "format", (1000, 1000))
    data_dir.record_feature_level(tmp_path, FEATURE_LEVEL)
    assert json.loads((tmp_path / "format").read_text())["format"] == FEATURE_LEVEL
    assert data_dir.read_creation_time_ms(tmp_path) == 1_000_000
