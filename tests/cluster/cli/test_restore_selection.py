"""The choice of the backup that ``admin restore`` restores by default."""

from pathlib import Path

import pytest

from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.repository import FileRepository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.cli.restore import _select_backup
from tests.client.admin.backup.fakes import FakeCheckpoint, back_up


def back_up_clusters(path: Path, *clusters: str) -> list[Manifest]:
    """Back up each cluster in turn, with falling times and log indexes. Only ``restored`` has a predecessor."""
    backups = []
    for number, cluster in enumerate(clusters):
        checkpoint = FakeCheckpoint(index=100 - number, cluster=cluster)
        if cluster == "restored":
            checkpoint.manifest.has_predecessor = True
        backups.append(back_up(checkpoint, FileRepository(path), delay_s=-number))
    return backups


@pytest.mark.parametrize("clusters", [("old", "old"), ("old", "restored"), ("old", "restored", "restored")])
def test_selects_the_last_backup(tmp_path: Path, clusters: tuple[str, ...]) -> None:
    backups = back_up_clusters(tmp_path, *clusters)
    assert _select_backup(FileRepository(tmp_path), None) == backups[-1]


@pytest.mark.parametrize("clusters", [("old", "empty"), ("restored", "old", "restored")])
def test_requires_a_choice_unless_the_last_cluster_replaced_the_others(
    tmp_path: Path, clusters: tuple[str, ...]
) -> None:
    back_up_clusters(tmp_path, *clusters)
    with pytest.raises(RepositoryError, match="several clusters"):
        _select_backup(FileRepository(tmp_path), None)


def test_requires_a_choice_only_if_the_corrupt_manifest_is_the_newest(tmp_path: Path) -> None:
    older, newer = back_up_clusters(tmp_path, "c", "c")
    (tmp_path / "backups" / f"{newer.id}.json").write_bytes(b"")
    with pytest.raises(RepositoryError, match=f"--backup {older.id}"):
        _select_backup(FileRepository(tmp_path), None)
    (newest,) = back_up_clusters(tmp_path, "c")
    assert _select_backup(FileRepository(tmp_path), None) == newest


class VersionedRepository(FileRepository):
    """A repository that can recover deleted manifests."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self._hidden: list[str] = []

    def hide(self, backup_id: str) -> None:
        self.delete(f"backups/{backup_id}.json")
        self._hidden.append(f"{backup_id}.json")

    def list_recoverable(self, folder: str) -> list[str]:
        return self._hidden if folder == "backups" else []


def test_does_not_fall_back_to_older_backup_if_newest_is_recoverable(tmp_path: Path) -> None:
    repository = VersionedRepository(tmp_path)
    oldest, older, newest = (back_up(FakeCheckpoint(), repository, delay_s) for delay_s in range(3))
    repository.hide(oldest.id)
    assert _select_backup(repository, None).id == newest.id

    repository.hide(newest.id)
    with pytest.raises(RepositoryError, match=f"{newest.id}.*remove the delete markers.*--backup {older.id}"):
        _select_backup(repository, None)
    assert _select_backup(repository, older.id).id == older.id

    repository.hide(older.id)
    with pytest.raises(RepositoryError, match="remove the delete markers"):
        _select_backup(repository, None)
