"""Tests for deleting backups, and for the report of what remains."""

import contextlib
import hashlib
import io
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from durable_streams_client.admin.backup import markers, operations, pruning
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.pruning import PruneResult
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.errors import RepositoryError
from tests.client.admin.backup.fakes import NOW, FakeCheckpoint, back_up, verify

FOREIGN_MARKER = "running/20261220T000000Z-backup-0123456789abcdef-1-00"
"""The marker of a backup that started on another host at ``NOW``."""


def back_up_twice(repository: FileRepository) -> tuple[Manifest, Manifest]:
    old = back_up(FakeCheckpoint(CURRENT=b"secret"), repository)
    new = back_up(FakeCheckpoint(CURRENT=b"public"), repository)
    return old, new


def has_secret(path: Path) -> bool:
    return any(file.read_bytes() == b"secret" for file in path.rglob("*") if file.is_file())


def test_deletes_old_backups_and_unreferenced_files(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    backups = [back_up(FakeCheckpoint(a_sst=b"same", CURRENT=b"%d" % n), repository) for n in range(1, 5)]
    assert pruning.prune(repository, 2, backups[-1], NOW) == PruneResult([backup.id for backup in backups[:2]])
    assert operations.list_backups(repository).backups == backups[2:]
    needed = {hashlib.sha256(text).hexdigest() for text in (b"same", b"3", b"4")}
    assert set(repository.list_names("files")) == needed


def test_keeps_the_backup_after_a_disk_rollback(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    discarded = back_up(FakeCheckpoint(index=100), repository)
    newest = back_up(FakeCheckpoint(index=2), repository)
    assert pruning.prune(repository, 1, newest, NOW) == PruneResult([discarded.id])


def test_keeps_its_own_backup_if_another_has_followed(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    own, _ = back_up_twice(repository)
    assert pruning.prune(repository, 1, own, NOW).deleted == []


def test_reports_backups_of_another_deployment_once_they_are_too_old(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    old = back_up(FakeCheckpoint(cluster="c-old", CURRENT=b"secret"), repository)
    new = back_up(FakeCheckpoint(CURRENT=b"public"), repository)
    assert pruning.prune(repository, 2, new, NOW) == PruneResult()
    (leftover,) = pruning.prune(repository, 1, new, NOW).leftovers
    assert "another deployment, c-old" in leftover
    assert leftover.endswith(f"backup delete REPOSITORY {old.id}")
    assert pruning.delete_backups(repository, [old.id], NOW) == PruneResult([old.id])
    assert not has_secret(tmp_path)


def test_reports_corrupt_manifest_until_it_is_deleted(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    old, new = back_up_twice(repository)
    repository.put(f"backups/{old.id}.json", io.BytesIO(b"{}"))
    (leftover,) = pruning.prune(repository, 1, new, NOW).leftovers
    assert leftover.endswith(f"backup delete REPOSITORY {old.id}")
    assert has_secret(tmp_path)
    assert pruning.delete_backups(repository, [old.id], NOW) == PruneResult([old.id])
    assert not has_secret(tmp_path)


@pytest.mark.parametrize("clock_difference", [markers.MARKER_TTL, -markers.MARKER_TTL])
def test_reports_running_backup_until_its_marker_expires(tmp_path: Path, clock_difference: timedelta) -> None:
    repository = FileRepository(tmp_path)
    _, new = back_up_twice(repository)
    repository.put(FOREIGN_MARKER, io.BytesIO(b""))
    partial = tmp_path / "files" / f"{'0' * 64}.1.part"
    partial.write_bytes(b"secret")
    (leftover,) = pruning.prune(repository, 1, new, NOW).leftovers
    assert FOREIGN_MARKER in leftover
    assert len(repository.list_names("files")) == 2
    assert partial.exists()
    assert pruning.prune(repository, 1, new, NOW + clock_difference) == PruneResult()
    assert not has_secret(tmp_path)
    assert repository.list_names("running") == []


def test_reports_running_restore_and_deletes_no_backup(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    old, new = back_up_twice(repository)
    with operations.restore_marker(repository, NOW):
        (leftover,) = pruning.prune(repository, 1, new, NOW).leftovers
        assert f"{old.id} remain, because a restore is running" in leftover
        assert pruning.delete_backups(repository, [old.id], NOW) == PruneResult([], [leftover])
    assert pruning.prune(repository, 1, new, NOW) == PruneResult([old.id])


def test_cleans_up_at_once_after_processes_that_were_killed_on_this_host(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    backup = back_up(FakeCheckpoint(CURRENT=b"public"), repository)
    before = sorted(tmp_path.rglob("*"))
    with subprocess.Popen([sys.executable, "-S", "-c", ""]) as process:
        owner = f"{markers._identify_host()}-{process.pid}-00"
    for name in (
        *(f"running/20261220T000000Z-{operation}-{owner}" for operation in ("backup", "prune", "restore")),
        f"running/20261220T000001Z-backup-{owner}.1.part",
        f"files/{'0' * 64}",
        f"files/{'1' * 64}.1.part",
        f"backups/{backup.id}.json.1.part",
    ):
        (tmp_path / name).write_bytes(b"secret")
    pruning.clean_up(repository, NOW)
    assert sorted(tmp_path.rglob("*")) == before


def test_reports_and_keeps_files_that_no_backup_wrote(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    _, new = back_up_twice(repository)
    (tmp_path / "files" / "notes").write_bytes(b"secret")
    (leftover,) = pruning.prune(repository, 1, new, NOW).leftovers
    assert leftover.startswith("files/notes remains")
    assert has_secret(tmp_path)


class DenyingRepository(FileRepository):
    """A repository that refuses one kind of request."""

    def __init__(self, path: Path, denied: str) -> None:
        super().__init__(path)
        self.denied = denied

    def list_names(self, folder: str) -> list[str]:
        self._check(f"list {folder}")
        return super().list_names(folder)

    def delete(self, name: str) -> None:
        self._check(f"delete {name.partition('/')[0]}")
        super().delete(name)

    def delete_partial_writes(self, folder: str, is_selected: Callable[[str], bool]) -> bool:
        self._check("abort uploads")
        return self.denied != "list uploads"

    def list_recoverable(self, folder: str) -> list[str]:
        self._check("list versions")
        return []

    def _check(self, request: str) -> None:
        if request == self.denied:
            raise RepositoryError("access denied")


@pytest.mark.parametrize(
    "denied", ["list running", "list files", "delete backups", "delete files", "abort uploads", "list versions"]
)
def test_reports_request_that_the_store_denies(tmp_path: Path, denied: str) -> None:
    _, new = back_up_twice(FileRepository(tmp_path))
    (leftover,) = pruning.prune(DenyingRepository(tmp_path, denied), 1, new, NOW).leftovers
    assert "access denied" in leftover


def test_reports_uploads_that_cannot_be_listed_only_after_an_interrupted_backup(tmp_path: Path) -> None:
    repository = DenyingRepository(tmp_path, "list uploads")
    _, new = back_up_twice(repository)
    assert pruning.prune(repository, 1, new, NOW).leftovers == []
    repository.put(FOREIGN_MARKER, io.BytesIO(b""))
    for _ in range(2):
        (leftover,) = pruning.prune(repository, 1, new, NOW + markers.MARKER_TTL).leftovers
        assert "unfinished multipart uploads" in leftover


class RacingRepository(FileRepository):
    """A repository that runs a callback just before its n-th list or delete call, to simulate a race."""

    def __init__(self, path: Path, race_at: int, race: Callable[[], object]) -> None:
        super().__init__(path)
        self.calls_left = race_at
        self.race = race

    def list_names(self, folder: str) -> list[str]:
        self.calls_left -= 1
        if self.calls_left == 0:
            self.race()
        return super().list_names(folder)

    def delete(self, name: str) -> None:
        self.calls_left -= 1
        if self.calls_left == 0:
            self.race()
        super().delete(name)


@pytest.mark.parametrize("race_at", range(1, 10))
def test_prune_keeps_files_of_concurrent_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, race_at: int) -> None:
    repository = FileRepository(tmp_path)
    for n in (1, 2, 3):
        newest = back_up(FakeCheckpoint(instance_id=n, index=n, a_sst=b"%d" % n), repository, delay_s=n)
    waited = []

    async def wait(_: float) -> None:
        waited.append(1)
        raise InterruptedError

    monkeypatch.setattr(operations, "_sleep", wait)

    def race() -> None:
        with contextlib.suppress(InterruptedError):
            back_up(FakeCheckpoint(index=4, a_sst=b"1"), repository, delay_s=4)

    pruning.prune(RacingRepository(tmp_path, race_at, race), 1, newest, datetime.now(UTC))
    backups = operations.list_backups(repository).backups
    assert backups[-1].index == (3 if waited else 4)
    assert verify(repository) == []
