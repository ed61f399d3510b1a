"""Deletion of backups, and of everything that no backup needs. Whatever has to stay is reported with the reason.

In a versioned bucket, a prune deletes versions and never hides an object behind a delete marker. What it cannot delete
therefore stays visible, and the next prune tries again. A hidden manifest is the work of another tool, so its backup
stays recoverable until the operator deletes it by its ID.
"""

import contextlib
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from durable_streams_client.admin.backup import markers
from durable_streams_client.admin.backup.manifest import Manifest
from durable_streams_client.admin.backup.markers import RUNNING, Marker
from durable_streams_client.admin.backup.operations import (
    BACKUPS,
    FILES,
    MANIFEST_NAME,
    BackupListing,
    list_backups,
    list_recoverable_ids,
)
from durable_streams_client.admin.backup.repository import Repository
from durable_streams_client.errors import RepositoryError

_DELETE_COMMAND = "durable-streams admin backup delete REPOSITORY"


@dataclass
class PruneResult:
    """The outcome of a prune."""

    deleted: list[str] = field(default_factory=list)
    """The IDs of the deleted backups."""
    leftovers: list[str] = field(default_factory=list)
    """A message for everything that should be gone but is not, with the reason and the next step."""


def prune(repository: Repository, keep: int, newest: Manifest, now: datetime) -> PruneResult:
    """Delete all but the newest ``keep`` backups of a deployment, and all data that no backup needs.

    The backups of other deployments are never deleted. Even the one from which this deployment was restored may still
    be running. They are reported unless they are among the newest ``keep`` backups in the repository.

    Args:
        repository: The repository.
        keep: The number of backups to keep, at least 1.
        newest: The backup that was just created. It determines the deployment, and is never deleted.
        now: The current time, in UTC.
    """
    result = PruneResult()
    with _report_failure(result), markers.hold_marker(repository, markers.PRUNE, now):
        pruner = _Pruner(repository, now, result)
        backups = list_backups(repository).backups
        own = [backup.id for backup in backups if backup.cluster == newest.cluster]
        result.leftovers += _describe_other_deployments(backups[:-keep], newest.cluster)
        pruner.delete_backups([backup_id for backup_id in own[:-keep] if backup_id != newest.id])
        pruner.collect_garbage()
    return result


def delete_backups(repository: Repository, backup_ids: Sequence[str], now: datetime) -> PruneResult:
    """Delete the given backups, even if their manifests are corrupt, and all data that no backup needs."""
    result = PruneResult()
    with _report_failure(result), markers.hold_marker(repository, markers.PRUNE, now):
        pruner = _Pruner(repository, now, result)
        pruner.delete_backups(backup_ids)
        pruner.collect_garbage()
    return result


def clean_up(repository: Repository, now: datetime) -> None:
    """Delete what interrupted commands have left, as far as that is possible now."""
    with contextlib.suppress(RepositoryError), markers.hold_marker(repository, markers.PRUNE, now):
        _Pruner(repository, now, PruneResult()).collect_garbage()


@contextlib.contextmanager
def _report_failure(result: PruneResult) -> Iterator[None]:
    try:
        yield
    except RepositoryError as error:
        result.leftovers.append(f"pruning stopped early: {error}")


class _Pruner:
    """The steps of one prune. Create it while holding the prune marker, and before listing any backups."""

    def __init__(self, repository: Repository, now: datetime, result: PruneResult) -> None:
        self._repository = repository
        self._now = now
        self._result = result
        # A backup writes its manifest before it deletes its marker, so the prune sees at least one of the two.
        self._markers = markers.list_markers(repository, now)

    def delete_backups(self, backup_ids: Sequence[str]) -> None:
        """Delete manifests, unless a restore is running, which may be reading any backup."""
        if not backup_ids:
            return
        if restore := markers.find_running(self._markers, markers.RESTORE):
            self._result.leftovers.append(_describe_running(f"the backups {', '.join(backup_ids)} remain", restore))
            return
        for backup_id in backup_ids:
            if self._destroy(f"{BACKUPS}/{backup_id}.json"):
                self._result.deleted.append(backup_id)

    def collect_garbage(self) -> None:
        """Delete unreferenced files, partial writes and abandoned markers, unless they may be in use."""
        listing = list_backups(self._repository)
        self._result.leftovers += _describe_corrupt(listing)
        if backup := markers.find_running(self._markers, markers.BACKUP):
            self._result.leftovers.append(_describe_running("the files of deleted backups remain", backup))
            return
        self._delete_partial_writes([marker for marker in self._markers if marker.is_abandoned])
        self._destroy_old_markers()
        recoverable_ids = list_recoverable_ids(self._repository)
        if recoverable_ids:
            self._result.leftovers.append(_describe_recoverable(recoverable_ids))
        if listing.corrupt or recoverable_ids:  # These manifests could reference any file.
            return
        self._delete_files_except({file.sha256 for backup in listing.backups for file in backup.files})

    def _destroy_old_markers(self) -> None:
        """Delete the versions of deleted markers, oldest first. They are empty, so a locked one is no leftover."""
        with contextlib.suppress(RepositoryError):
            for name in self._repository.list_recoverable(RUNNING):
                if markers.parse_marker(name, self._now) is not None:
                    self._repository.destroy(f"{RUNNING}/{name}")

    def _delete_files_except(self, referenced: Collection[str]) -> None:
        recoverable = filter(_is_digest, self._repository.list_recoverable(FILES))
        for name in (*self._repository.list_names(FILES), *recoverable):
            if not _is_digest(name):
                self._result.leftovers.append(
                    f"{FILES}/{name} remains, because no backup wrote it. Next step: move or delete it yourself"
                )
            elif name not in referenced:
                self._destroy(f"{FILES}/{name}")

    def _delete_partial_writes(self, abandoned: Sequence[Marker]) -> None:
        """Delete partial writes, and then the abandoned markers, which show that there may be some."""
        selectors: dict[str, Callable[[str], bool]] = {
            FILES: _is_digest,
            BACKUPS: lambda name: MANIFEST_NAME.fullmatch(name) is not None,
            RUNNING: self._is_abandoned_marker,
        }
        try:
            results = [self._repository.delete_partial_writes(*selector) for selector in selectors.items()]
        except RepositoryError as error:
            self._result.leftovers.append(f"the partial writes of an interrupted backup remain: {error}")
            return
        for marker in abandoned:
            if all(results) or marker.operation != markers.BACKUP:
                self._repository.delete(f"{RUNNING}/{marker.name}")
            else:
                self._result.leftovers.append(
                    "an interrupted backup may have left unfinished multipart uploads, which the bucket refuses to "
                    "list. Next step: allow s3:ListBucketMultipartUploads and s3:AbortMultipartUpload, and run "
                    f"{_DELETE_COMMAND}. Or abort the uploads yourself, and delete {RUNNING}/{marker.name}"
                )

    def _is_abandoned_marker(self, name: str) -> bool:
        marker = markers.parse_marker(name, self._now)
        return marker is not None and marker.is_abandoned

    def _destroy(self, name: str) -> bool:
        try:
            self._repository.destroy(name)
        except RepositoryError as error:
            self._result.leftovers.append(f"{name} remains, because it cannot be deleted: {error}")
            return False
        return True


def _is_digest(name: str) -> bool:
    return re.fullmatch("[0-9a-f]{64}", name) is not None


def _describe_running(leftover: str, marker: Marker) -> str:
    return (
        f"{leftover}, because a {marker.operation} is running. Next step: run this command again when it has ended. "
        f"If it was killed on another host, its marker {RUNNING}/{marker.name} expires within an hour"
    )


def _describe_corrupt(listing: BackupListing) -> list[str]:
    return [
        f"the files of deleted backups remain, because backup {backup_id} may need them, and {problem}. Next step: "
        f"{_DELETE_COMMAND} {backup_id}"
        for backup_id, problem in listing.corrupt.items()
    ]


def _describe_recoverable(backup_ids: Sequence[str]) -> str:
    return (
        "another tool has deleted backups that the versioned bucket can still recover, so they and all files remain. "
        "Next step: to recover them, remove the delete markers of the repository's objects. If you no longer need "
        f"them, run {_DELETE_COMMAND} {' '.join(backup_ids)}"
    )


def _describe_other_deployments(backups: Sequence[Manifest], own_cluster: str) -> list[str]:
    ids_by_cluster: dict[str, list[str]] = {}
    for backup in backups:
        if backup.cluster != own_cluster:
            ids_by_cluster.setdefault(backup.cluster, []).append(backup.id)
    return [
        f"older backups remain, because they belong to another deployment, {cluster}, such as the one before a "
        f"recovery or a restore. Next step: if you no longer need them, run {_DELETE_COMMAND} {' '.join(backup_ids)}"
        for cluster, backup_ids in ids_by_cluster.items()
    ]
