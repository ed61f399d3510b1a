"""Tests for creating, verifying and pruning backups."""

import asyncio
import contextlib
import hashlib
import io
from collections.abc import AsyncIterator, Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO

import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.cli import main as cli
from durable_streams_client.errors import AdminError, RepositoryError
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest

NOW = datetime(2026, 12, 20, tzinfo=UTC)
CHUNK_SIZE = 3


class FakeCheckpoint:
    """A checkpoint of the given files. ``_`` in a name stands for ``.``, and ``.sst`` files are immutable."""

    def __init__(self, instance_id: int = 1, index: int = 1, **files: bytes) -> None:
        self.contents = [*files.values()]
        self.requested: list[str] = []
        self.chunks_until_failure = 1 << 30
        entries = [
            CheckpointFile(path=name.replace("_", "."), size=len(text), content_id="m" if name.endswith("sst") else "")
            for name, text in files.items()
        ]
        self.manifest = CheckpointManifest(cluster="c", node="n1", instance_id=instance_id, index=index, files=entries)

    async def read_files(self, file_indexes: Sequence[int]) -> AsyncIterator[bytes]:
        self.requested = [self.manifest.files[file_index].path for file_index in file_indexes]
        for file_index in file_indexes:
            for start in range(0, len(self.contents[file_index]), CHUNK_SIZE):
                self.chunks_until_failure -= 1
                if self.chunks_until_failure < 0:
                    raise AdminError("the node aborted the backup")
                yield self.contents[file_index][start : start + CHUNK_SIZE]


def back_up(
    checkpoint: FakeCheckpoint,
    repository: FileRepository,
    delay_s: int = 0,
    on_progress: operations.ProgressCallback = lambda *_: None,
) -> Manifest:
    async def main() -> Manifest:
        started_at = NOW + timedelta(seconds=delay_s)
        async with operations.backup_marker(repository, started_at):
            return await operations.create_backup(
                checkpoint.manifest.cluster, [checkpoint], repository, started_at, on_progress
            )

    return asyncio.run(main())


def read_backup(repository: FileRepository, backup: Manifest) -> dict[str, bytes]:
    contents = {}
    for entry in backup.files:
        with repository.open(f"files/{entry.sha256}") as file:
            contents[entry.path] = file.read()
    return contents


def with_checksums(checkpoint: FakeCheckpoint) -> FakeCheckpoint:
    """List each file as a node lists an object in its bucket."""
    for file, content in zip(checkpoint.manifest.files, checkpoint.contents, strict=True):
        file.sha256 = hashlib.sha256(content).digest()
    return checkpoint


def test_reuses_objects_of_any_node_and_of_a_failed_backup(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    failing = with_checksums(FakeCheckpoint(instance_id=1, old=b"old", new=b"new"))
    failing.chunks_until_failure = 1
    with pytest.raises(AdminError):
        back_up(failing, repository)
    other_node = with_checksums(FakeCheckpoint(instance_id=2, old=b"old", new=b"new"))
    assert read_backup(repository, back_up(other_node, repository)) == {"old": b"old", "new": b"new"}
    assert other_node.requested == ["new"]


def test_does_not_store_object_that_fails_its_checksum(tmp_path: Path) -> None:
    repository, checkpoint = FileRepository(tmp_path), with_checksums(FakeCheckpoint(first=b"intact"))
    checkpoint.contents[0] = b"broken"
    with pytest.raises(AdminError, match="first was damaged in transit"):
        back_up(checkpoint, repository)
    assert repository.list_names("files") == repository.list_names("backups") == []


def test_reuses_stored_immutable_files(tmp_path: Path) -> None:
    repository, progress = FileRepository(tmp_path), list[tuple[int, int]]()
    first = FakeCheckpoint(a_sst=b"unchanging", CURRENT=b"one", empty=b"")
    first_backup = back_up(first, repository, on_progress=lambda count, total: progress.append((count, total)))
    assert first.requested == ["a.sst", "CURRENT", "empty"]
    assert (sum(count for count, _ in progress), progress[0][1]) == (13, 13)
    second = FakeCheckpoint(index=2, a_sst=b"unchanging", b_sst=b"new", CURRENT=b"two", empty=b"")
    second_backup = back_up(second, repository, delay_s=1)
    assert second.requested == ["b.sst", "CURRENT", "empty"]
    assert operations.list_backups(repository).backups == [first_backup, second_backup]
    assert read_backup(repository, first_backup) == {"a.sst": b"unchanging", "CURRENT": b"one", "empty": b""}
    assert read_backup(repository, second_backup) == {
        "a.sst": b"unchanging",
        "b.sst": b"new",
        "CURRENT": b"two",
        "empty": b"",
    }
    assert repository.list_names("running") == []


def back_up_shards(checkpoints: Sequence[FakeCheckpoint], repository: FileRepository) -> Manifest:
    return asyncio.run(operations.create_backup("d", checkpoints, repository, NOW, lambda *_: None))


def test_one_manifest_covers_all_shards_and_each_is_incremental(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    shards = [FakeCheckpoint(1, a_sst=b"zero", CURRENT=b"same"), FakeCheckpoint(2, a_sst=b"one!", CURRENT=b"same")]
    backup = back_up_shards(shards, repository)
    assert operations.list_backups(repository).backups == [backup]
    assert len(repository.list_names("files")) == 3
    assert back_up_shards(shards, repository) == backup
    assert [shard.requested for shard in shards] == [["CURRENT"], ["CURRENT"]]
    repository.delete(f"files/{backup.shards[1].files[0].sha256}")
    problems = operations.verify_backups([backup], repository, lambda *_: None)
    assert problems == [f"a.sst of shard 1 of {backup.id} is missing"]


def test_writes_no_manifest_if_one_shard_fails(tmp_path: Path) -> None:
    shards = [FakeCheckpoint(1, a_sst=b"zero"), FakeCheckpoint(2, a_sst=b"one!")]
    shards[1].chunks_until_failure = 1
    with pytest.raises(AdminError):
        back_up_shards(shards, FileRepository(tmp_path))
    assert FileRepository(tmp_path).list_names("backups") == []


def test_backup_after_recovery_of_a_shard_is_newer_despite_lower_index(tmp_path: Path) -> None:
    before, after = FakeCheckpoint(index=900), FakeCheckpoint(index=800)
    after.manifest.generation_floor = 10**13
    backups = [back_up_shards([FakeCheckpoint(), shard], FileRepository(tmp_path)) for shard in (before, after)]
    assert operations.sort_by_age(reversed(backups)) == backups


def test_does_not_reuse_files_of_another_instance(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    back_up(FakeCheckpoint(a_sst=b"unchanging"), repository)
    other = FakeCheckpoint(instance_id=2, a_sst=b"0123456789")
    assert read_backup(repository, back_up(other, repository, delay_s=1)) == {"a.sst": b"0123456789"}


def test_aborted_backup_is_not_listed_and_can_be_retried(tmp_path: Path) -> None:
    repository, checkpoint = FileRepository(tmp_path), FakeCheckpoint(a_sst=b"first", b_sst=b"second")
    checkpoint.chunks_until_failure = 3
    with pytest.raises(AdminError):
        back_up(checkpoint, repository)
    assert operations.list_backups(repository).backups == []
    assert len(repository.list_names("files")) == 1
    assert repository.list_names("running") == []
    checkpoint.chunks_until_failure = 100
    assert read_backup(repository, back_up(checkpoint, repository, delay_s=1)) == {
        "a.sst": b"first",
        "b.sst": b"second",
    }


def test_verify_finds_bad_files_and_next_backup_replaces_them(tmp_path: Path) -> None:
    repository, checkpoint = FileRepository(tmp_path), FakeCheckpoint(a_sst=b"first", b_sst=b"second")
    backup = back_up(checkpoint, repository)
    assert operations.verify_backups([backup], repository, lambda *_: None) == []
    first, second = (f"files/{file.sha256}" for file in backup.files)
    repository.put(first, io.BytesIO(b"f1rst"))
    repository.delete(second)
    problems = operations.verify_backups([backup], repository, lambda *_: None)
    assert problems == [
        f"a.sst of {backup.id} is corrupt: checksum mismatch in {first}",
        f"b.sst of {backup.id} is missing",
    ]
    repository.delete(first)
    back_up(checkpoint, repository, delay_s=1)
    assert operations.verify_backups(operations.list_backups(repository).backups, repository, lambda *_: None) == []


def test_prune_deletes_old_backups_and_unreferenced_files(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    backups = [
        back_up(FakeCheckpoint(index=n, a_sst=b"same", CURRENT=b"%d" % n), repository, delay_s=n) for n in range(1, 5)
    ]
    deleted = operations.prune(repository, 2, NOW, "c")
    assert deleted == [backup.id for backup in backups[:2]]
    assert operations.list_backups(repository).backups == backups[2:]
    needed = {hashlib.sha256(text).hexdigest() for text in (b"same", b"3", b"4")}
    assert set(repository.list_names("files")) == needed


def test_prune_keeps_files_while_a_backup_is_running(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    for n in (1, 2):
        back_up(FakeCheckpoint(index=n, CURRENT=b"%d" % n), repository, delay_s=n)
    repository.put("running/20261220T000000Z-backups-1", io.BytesIO(b""))
    assert len(operations.prune(repository, 1, NOW + timedelta(hours=1), "c")) == 1
    assert len(repository.list_names("files")) == 2
    operations.prune(repository, 1, NOW + timedelta(days=2), "c")
    assert len(repository.list_names("files")) == 1


def test_read_manifest_reports_missing_or_corrupt_backup(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    with pytest.raises(RepositoryError, match="backup x not found"):
        operations.read_manifest(repository, "x")
    repository.put("backups/x.json", io.BytesIO(b"{}"))
    with pytest.raises(RepositoryError, match="the manifest of backup x is corrupt"):
        operations.read_manifest(repository, "x")


def test_corrupt_manifest_blocks_only_file_deletion(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    back_up(FakeCheckpoint(index=1, CURRENT=b"1"), repository)
    repository.put("backups/x.json", io.BytesIO(b"{}"))
    newest = back_up(FakeCheckpoint(index=2, CURRENT=b"2"), repository, delay_s=1)
    assert len(operations.prune(repository, 1, NOW, "c")) == 1
    backups, corrupt = operations.list_backups(repository)
    assert backups == [newest]
    assert "backups/x.json is corrupt" in corrupt[0]
    assert len(repository.list_names("files")) == 2


def test_simultaneous_backups_of_two_clusters_have_distinct_ids(tmp_path: Path) -> None:
    """Regression test: idle clusters also have the same index, so one backup overwrote the other."""
    repository, checkpoints = (
        FileRepository(tmp_path),
        [FakeCheckpoint(1, CURRENT=b"one"), FakeCheckpoint(2, CURRENT=b"two")],
    )
    for checkpoint, cluster in zip(checkpoints, ("c-0123456789abcdef", "c-fedcba9876543210"), strict=True):
        checkpoint.manifest.cluster = cluster
        back_up(checkpoint, repository)
    assert len({backup.id for backup in operations.list_backups(repository).backups}) == 2


def test_prune_ignores_other_clusters(tmp_path: Path) -> None:
    repository, other = FileRepository(tmp_path), FakeCheckpoint(index=1, CURRENT=b"1")
    other.manifest.cluster = "other"
    expected = [back_up(other, repository), back_up(FakeCheckpoint(index=2, CURRENT=b"2"), repository, delay_s=1)]
    assert operations.prune(repository, 1, NOW, "c") == []
    assert operations.list_backups(repository).backups == expected


class RacingRepository(FileRepository):
    """A repository that runs a callback just before its n-th list or delete call, to simulate a race."""

    def __init__(self, path: Path, race_at: int, race: Callable[[], object]) -> None:
        super().__init__(path)
        self.calls_left, self.race = race_at, race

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


@pytest.mark.parametrize("race_at", range(1, 8))
def test_prune_keeps_files_of_concurrent_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, race_at: int) -> None:
    repository = FileRepository(tmp_path)
    for n in (1, 2, 3):
        back_up(FakeCheckpoint(index=n, a_sst=b"%d" % n), repository, delay_s=n)
    waited = []

    async def wait(_: float) -> None:
        waited.append(1)
        raise InterruptedError

    monkeypatch.setattr(operations, "_sleep", wait)

    def race() -> None:
        with contextlib.suppress(InterruptedError):
            back_up(FakeCheckpoint(index=4, a_sst=b"1"), repository, delay_s=4)

    operations.prune(RacingRepository(tmp_path, race_at, race), 1, datetime.now(UTC), "c")
    backups = operations.list_backups(repository).backups
    assert backups[-1].index == (3 if waited else 4)
    assert operations.verify_backups(backups, repository, lambda *_: None) == []


async def test_rate_limit_allows_no_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    now, slept = [100.0], list[float]()
    monkeypatch.setattr(loop, "time", lambda: now[0])

    async def sleep(seconds: float) -> None:
        slept.append(round(seconds, 3))
        now[0] += max(0.0, seconds)

    monkeypatch.setattr(operations, "_sleep", sleep)
    limiter = operations.RateLimiter(3)
    for _ in range(3):
        await limiter.throttle(3)
        now[0] += 10 * (len(slept) == 1)  # Storing the first chunk is slow, which must not allow a burst.
    assert slept == [1.0, 1.0, 1.0]


def test_verify_respects_rate_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    back_up(FakeCheckpoint(a=b"1234567890"), FileRepository(tmp_path))
    slept = list[float]()

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    monkeypatch.setattr(operations, "_sleep", sleep)
    # The command would permanently lower this process's priority.
    monkeypatch.setattr("os.setpriority", lambda *_: None)
    assert cli.main(["admin", "backup", "verify", str(tmp_path), "--rate", "5"]) == 0
    assert slept == pytest.approx([2.0])


def test_prune_deletes_nothing_during_restore(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    for n in (1, 2):
        back_up(FakeCheckpoint(index=n, CURRENT=b"%d" % n), repository, delay_s=n)
    with operations.restore_marker(repository, NOW):
        assert operations.prune(repository, 1, NOW, "c") == []
    assert len(operations.prune(repository, 1, NOW, "c")) == 1


def test_prune_orders_backups_by_log_position(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    ahead = back_up(FakeCheckpoint(index=1, CURRENT=b"1"), repository, delay_s=30 * 86_400)
    newest = back_up(FakeCheckpoint(index=2, CURRENT=b"2"), repository)
    assert operations.prune(repository, 1, NOW, "c") == [ahead.id]
    assert operations.list_backups(repository).backups == [newest]


async def test_long_backup_renews_its_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: the marker of a long backup was considered abandoned, and its files were pruned."""
    monkeypatch.setattr(operations, "MARKER_RENEWAL_INTERVAL_S", 0.01)
    repository = FileRepository(tmp_path)
    async with operations.backup_marker(repository, NOW - timedelta(days=3)):
        while len(repository.list_names("running")) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert not operations.prune(repository, 1, datetime.now(UTC), "c")
        assert repository.list_names("running")
    assert repository.list_names("running") == []


def test_backup_fails_if_its_files_are_deleted(tmp_path: Path) -> None:
    class DeletingRepository(FileRepository):
        def put(self, name: str, content: IO[bytes]) -> None:
            super().put(name, content)
            for stored_name in self.list_names("files"):
                self.delete(f"files/{stored_name}")

    with pytest.raises(RepositoryError, match="files were deleted from the repository during the backup"):
        back_up(FakeCheckpoint(CURRENT=b"1"), DeletingRepository(tmp_path))
    assert operations.list_backups(FileRepository(tmp_path)).backups == []
