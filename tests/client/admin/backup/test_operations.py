"""Tests for creating, ordering and verifying backups."""

import asyncio
import contextlib
import hashlib
import io
from collections.abc import AsyncIterator
from pathlib import Path
from typing import IO

import pytest

from durable_streams_client.admin.backup import operations
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.cli import main as cli
from durable_streams_client.errors import AdminError, RepositoryError
from tests.client.admin.backup.fakes import NOW, FakeCheckpoint, back_up, back_up_shards, verify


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
    repository = FileRepository(tmp_path)
    checkpoint = with_checksums(FakeCheckpoint(first=b"intact"))
    checkpoint.contents[0] = b"broken"
    with pytest.raises(AdminError, match="first was damaged in transit"):
        back_up(checkpoint, repository)
    assert repository.list_names("files") == repository.list_names("backups") == []


def test_reuses_stored_immutable_files(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    progress = list[tuple[int, int]]()
    first = FakeCheckpoint(a_sst=b"unchanging", CURRENT=b"one", empty=b"")
    first_backup = back_up_shards([first], repository, on_progress=lambda count, total: progress.append((count, total)))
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


def test_one_manifest_covers_all_shards_and_each_is_incremental(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    shards = [FakeCheckpoint(1, a_sst=b"zero", CURRENT=b"same"), FakeCheckpoint(2, a_sst=b"one!", CURRENT=b"same")]
    backup = back_up_shards(shards, repository)
    assert operations.list_backups(repository).backups == [backup]
    assert len(repository.list_names("files")) == 3
    second = back_up_shards(shards, repository)
    assert second.shards == backup.shards
    assert [shard.requested for shard in shards] == [["CURRENT"], ["CURRENT"]]
    repository.delete(f"files/{backup.shards[1].files[0].sha256}")
    assert verify(repository) == [f"a.sst of shard 1 of {backup.id}, shard 1 of {second.id} is missing"]


def test_writes_no_manifest_if_one_shard_fails(tmp_path: Path) -> None:
    shards = [FakeCheckpoint(1, a_sst=b"zero"), FakeCheckpoint(2, a_sst=b"one!")]
    shards[1].chunks_until_failure = 1
    with pytest.raises(AdminError):
        back_up_shards(shards, FileRepository(tmp_path))
    assert FileRepository(tmp_path).list_names("backups") == []


def test_concurrent_backup_after_recovery_of_a_shard_is_newer_despite_lower_index(tmp_path: Path) -> None:
    before = FakeCheckpoint(index=900)
    after = FakeCheckpoint(index=800)
    after.manifest.generation_floor = 10**13
    backups = [  # Separate repositories give both the same sequence number.
        back_up_shards([FakeCheckpoint(), before], FileRepository(tmp_path / "before")),
        back_up_shards([FakeCheckpoint(), after], FileRepository(tmp_path / "after")),
    ]
    assert operations.sort_by_age(reversed(backups)) == backups


def test_does_not_reuse_files_of_another_instance(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    back_up(FakeCheckpoint(a_sst=b"unchanging"), repository)
    other = FakeCheckpoint(instance_id=2, a_sst=b"0123456789")
    assert read_backup(repository, back_up(other, repository, delay_s=1)) == {"a.sst": b"0123456789"}


def test_aborted_backup_is_not_listed_and_can_be_retried(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    checkpoint = FakeCheckpoint(a_sst=b"first", b_sst=b"second")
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
    repository = FileRepository(tmp_path)
    checkpoint = FakeCheckpoint(a_sst=b"first", b_sst=b"second")
    backup = back_up(checkpoint, repository)
    assert verify(repository) == []
    first, second = (f"files/{file.sha256}" for file in backup.files)
    repository.put(first, io.BytesIO(b"f1rst"))
    repository.delete(second)
    problems = verify(repository)
    assert problems == [
        f"a.sst of {backup.id} is corrupt: checksum mismatch in {first}",
        f"b.sst of {backup.id} is missing",
    ]
    back_up(checkpoint, repository, delay_s=1)
    assert verify(repository) == []


@pytest.mark.parametrize("name", ["table_sst", "CURRENT", "object"])
def test_backup_repairs_damaged_file_and_copies_no_other_again(tmp_path: Path, name: str) -> None:
    repository = FileRepository(tmp_path)
    checkpoint = FakeCheckpoint(1, 1, "c", other_sst=b"other", **{name: b"intact"})
    if name == "object":
        with_checksums(checkpoint)
    damaged = back_up(checkpoint, repository).files[1]
    repository.put(f"files/{damaged.sha256}", io.BytesIO(b"broken"))
    back_up(checkpoint, repository)
    assert checkpoint.requested == [damaged.path]
    assert verify(repository) == []


def test_backup_fails_if_it_cannot_repair_a_damaged_file(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    checkpoint = FakeCheckpoint(a_sst=b"intact")
    first = back_up(checkpoint, repository)
    repository.put(f"files/{first.files[0].sha256}", io.BytesIO(b"broken"))
    checkpoint.chunks_until_failure = 0
    with pytest.raises(AdminError):
        back_up(checkpoint, repository)
    assert operations.list_backups(repository).backups == [first]
    back_up_shards([checkpoint], repository, verify=False)


@pytest.mark.parametrize(("index", "delay_s"), [(1, 1), (9, -86_400), (1, -86_400), (5, 0)])
def test_later_backup_is_newer_whatever_its_clock_and_log_position(tmp_path: Path, index: int, delay_s: int) -> None:
    repository = FileRepository(tmp_path)
    first = back_up(FakeCheckpoint(index=5), repository)
    second = back_up(FakeCheckpoint(index=index), repository, delay_s)
    assert operations.list_backups(repository).backups == [first, second]


async def test_slow_backup_is_older_than_one_that_overtakes_it(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)

    @contextlib.asynccontextmanager
    async def open_slowly() -> AsyncIterator[tuple[str, list[FakeCheckpoint]]]:
        await asyncio.to_thread(back_up, FakeCheckpoint(index=2), repository)
        yield "c", [FakeCheckpoint(index=1)]

    await operations.create_backup(open_slowly, repository, NOW, lambda *_: None)
    assert [backup.index for backup in operations.list_backups(repository).backups] == [1, 2]


@pytest.mark.parametrize(("seal_id", "is_superseded"), [("first", False), ("second", True), ("", True)])
def test_final_backup_is_superseded_unless_newer_backups_have_its_seal(
    tmp_path: Path, seal_id: str, is_superseded: bool
) -> None:
    repository = FileRepository(tmp_path)
    checkpoints = [FakeCheckpoint(), FakeCheckpoint()]
    checkpoints[0].manifest.seal_id = "first"
    checkpoints[1].manifest.seal_id = seal_id
    final, newer = [back_up(checkpoint, repository) for checkpoint in checkpoints]
    assert operations.find_superseding(final, [final, newer]) == (newer if is_superseded else None)


def test_final_backup_is_superseded_by_a_successor_whose_clock_is_behind(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    sealed = FakeCheckpoint()
    sealed.manifest.seal_id = "first"
    successor = FakeCheckpoint(cluster="successor")
    successor.manifest.origin = "c"
    final = back_up(sealed, repository)
    assert operations.find_superseding(final, [final]) is None
    newer = back_up(successor, repository, delay_s=-60)
    assert operations.find_superseding(final, [final, newer]) == newer


def test_repository_that_has_lost_its_label_can_be_opened(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    assert operations.ensure_repository(repository, str(tmp_path))
    backup = back_up(FakeCheckpoint(), repository)
    (tmp_path / operations.LABEL).unlink()
    assert operations.list_backup_ids(operations.open_existing_repository(str(tmp_path), {})) == [backup.id]


def test_backup_is_newer_than_those_that_can_be_recovered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = FileRepository(tmp_path)
    hidden = back_up(FakeCheckpoint(index=100), FileRepository(tmp_path / "versions"))
    monkeypatch.setattr(repository, "list_recoverable", lambda _: [f"{hidden.id}.json"])
    newer = back_up(FakeCheckpoint(index=2), repository)
    assert operations.sort_by_age([newer, hidden]) == [hidden, newer]


def test_read_manifest_reports_missing_or_corrupt_backup(tmp_path: Path) -> None:
    repository = FileRepository(tmp_path)
    with pytest.raises(RepositoryError, match="backup x not found"):
        operations.read_manifest(repository, "x")
    repository.put("backups/x.json", io.BytesIO(b"{}"))
    with pytest.raises(RepositoryError, match="the manifest of backup x is corrupt"):
        operations.read_manifest(repository, "x")


def test_simultaneous_backups_of_two_clusters_have_distinct_ids(tmp_path: Path) -> None:
    """Regression test: idle clusters also have the same index, so one backup overwrote the other."""
    repository = FileRepository(tmp_path)
    checkpoints = [FakeCheckpoint(1, CURRENT=b"one"), FakeCheckpoint(2, CURRENT=b"two")]
    for checkpoint, cluster in zip(checkpoints, ("c-0123456789abcdef", "c-fedcba9876543210"), strict=True):
        checkpoint.manifest.cluster = cluster
        back_up(checkpoint, repository)
    assert len({backup.id for backup in operations.list_backups(repository).backups}) == 2


async def test_rate_limit_allows_no_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    now = [100.0]
    slept = list[float]()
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


def test_backup_fails_if_its_files_are_deleted(tmp_path: Path) -> None:
    class DeletingRepository(FileRepository):
        def put(self, name: str, content: IO[bytes]) -> None:
            super().put(name, content)
            for stored_name in self.list_names("files"):
                self.delete(f"files/{stored_name}")

    with pytest.raises(RepositoryError, match="files were deleted from the repository during the backup"):
        back_up(FakeCheckpoint(CURRENT=b"1"), DeletingRepository(tmp_path))
    assert operations.list_backups(FileRepository(tmp_path)).backups == []


@pytest.mark.parametrize(("seal_id", "remaining"), [("first", ["c_early"]), ("", [])])
def test_backup_of_unsealed_deployment_deletes_its_earlier_split_records(
    tmp_path: Path, seal_id: str, remaining: list[str]
) -> None:
    repository = FileRepository(tmp_path)

    def record(name: str) -> None:
        repository.put(f"{operations.SPLITS}/{name}", io.BytesIO(b""))

    record("c_early")
    record("other_early")
    checkpoint = FakeCheckpoint(CURRENT=b"x")
    checkpoint.manifest.seal_id = seal_id
    back_up_shards([checkpoint], repository, on_progress=lambda *_: record("c_late"))
    assert repository.list_names(operations.SPLITS) == [*remaining, "c_late", "other_early"]
