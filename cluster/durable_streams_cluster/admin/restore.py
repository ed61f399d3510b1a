"""Restore of a backup into a data directory, as a new single-node cluster that other nodes can join.

Each shard has its own data directory, and the restore works in a staging directory inside it. A node does not start
while that exists. The restore can be interrupted at any point and resumes without downloading files again. Once all
shards are staged, their files are moved into place.

The objects of a backup are not staged. They go from the repository to the bucket, under a new prefix for each shard.
"""

import asyncio
import contextlib
import hashlib
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile
from durable_streams_client.admin.backup.operations import FILES, compute_sha256
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Repository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.admin.checkpoint import OBJECTS_DIR
from durable_streams_cluster.admin.offline import inspect_data_dir, is_object_intact, recover
from durable_streams_cluster.cold_tier.ownership import generate_prefix
from durable_streams_cluster.common.errors import ConfigError, NewerBuildRequired, StorageError, Unavailable
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.storage.bucket import Bucket, check_access
from durable_streams_cluster.storage.data_dir import (
    CHECKPOINT_DIR,
    ERASED_FILE,
    METADATA_FILES,
    RESTORE_DIR,
    DataDir,
    shard_data_dir,
    sync_directory,
    write_file_atomic,
)
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.streams.objects import ObjectRow, PrefixClaim
from durable_streams_cluster.streams.recovery import RestorePoint
from durable_streams_common.fsync import full_fsync

_KEY_FILE, _PREFIX_FILE, _DONE_FILE = "backup", "prefix", "done"
"""Marker files in the staging directory.

``_KEY_FILE`` holds the restore key: the backup ID, the shard, the node name and the bucket URL. An interrupted restore
is resumed only if its key matches. ``_PREFIX_FILE`` holds the shard's new prefix in the bucket. ``_DONE_FILE`` exists
once the files are ready to be moved into place.
"""
_IGNORED_ENTRIES = frozenset((RESTORE_DIR, "lock", "lost+found"))
"""Entries that a data directory may contain and still count as empty."""
_BAD_BACKUP_ADVICE = "Nothing was restored. Next step: restore another backup; see 'admin backup list'"


class TargetBucket(NamedTuple):
    """The bucket of the restored cluster."""

    url: str
    bucket: Bucket


def has_objects(backup: Manifest) -> bool:
    """Return whether the cluster kept data in a bucket, so that a restore needs one too."""
    return any(file.path.startswith(OBJECTS_DIR) for file in backup.files)


def restore(
    repository: Repository,
    backup: Manifest,
    directory: Path,
    node: str | None,
    randrange: Callable[[int], int],
    on_progress: Callable[[int], None],
    shard: int | None = None,
    target: TargetBucket | None = None,
) -> list[StoredIdentity]:
    """Restore ``backup`` into ``directory`` and return the node's new identity in each restored shard.

    Args:
        repository: The backup repository.
        backup: The manifest of the backup to restore.
        directory: An empty directory, or one that holds an interrupted restore.
        node: The new node name. Defaults to the name of the node from which the first restored shard was backed up.
        randrange: Returns a random integer below its argument.
        on_progress: Called with the number of additional bytes restored.
        shard: The only shard to restore. By default, each of several shards gets a subdirectory, as with
            ``serve --shards``.
        target: The bucket to which the backup's objects are uploaded.

    Raises:
        ConfigError: The directory contains other files, the backup has no such shard, or it needs a bucket.
        NewerBuildRequired: The backup needs a higher feature level than this build supports.
        RepositoryError: A file of the backup is missing, corrupt or unreadable.
        StorageError: The directory is not writable, or a store was already corrupt when it was backed up.
        Unavailable: The bucket cannot be used.
    """
    newest = max(backup.shards, key=lambda part: part.feature_level)
    if newest.feature_level > FEATURE_LEVEL:
        raise NewerBuildRequired(
            f"backup {backup.id} was created by version {newest.version} and needs feature level "
            f"{newest.feature_level}, but this build supports only {FEATURE_LEVEL}. Next step: restore it with that "
            "version or a newer one"
        )
    if target is not None:
        asyncio.run(check_access(target.bucket))
    elif has_objects(backup):
        raise ConfigError(
            f"backup {backup.id} contains objects from a bucket. Next step: pass the bucket of the new cluster with "
            "--bucket URL. You can use the old cluster's bucket, because a restore does not change existing objects"
        )
    directories = _select_directories(backup, directory, shard)
    node = node or backup.shards[min(directories)].node
    restore_keys = {number: f"{backup.id} {number} {node} {target.url if target else ''}" for number in directories}

    def is_staged(number: int) -> bool:
        staging_dir = directories[number] / RESTORE_DIR
        return (staging_dir / _DONE_FILE).exists() and _read_restore_key(staging_dir) == restore_keys[number]

    def recover_staged(staging_dir: Path) -> None:
        """Verify the staged store, upload its objects, and make it a new cluster that reuses no later offset."""
        report, claim = inspect_data_dir(staging_dir), None
        if report.corruption:
            raise StorageError(
                f"the backup contains a corrupt store: {report.corruption}. Next step: restore another backup"
            )
        if target is not None:
            claim = PrefixClaim(_choose_prefix(staging_dir, randrange), target.url)
            copies = (replace(row, prefix=claim.prefix) for row in report.objects)
            asyncio.run(_upload_objects(repository, target.bucket, copies, on_progress))
        point = RestorePoint(backup.id, max(part.generation_floor for part in backup.shards))
        recover(report, randrange, node, point, claim)
        write_file_atomic(staging_dir / ERASED_FILE, b"")  # The time of the last erasure cycle is unknown.
        write_file_atomic(staging_dir / _DONE_FILE, b"")

    with _locked(directory, directories):
        # The last shard is prepared first, staged last and moved last. So its state is that of the whole restore.
        if not is_staged(max(directories)):
            for path in directories.values():
                _check_empty(path)
            for number, path in reversed(directories.items()):
                _prepare_staging(path / RESTORE_DIR, restore_keys[number])
            for number, path in directories.items():
                if is_staged(number):
                    on_progress(backup.shards[number].size)
                    continue
                for file in backup.shards[number].files:
                    if not file.path.startswith(OBJECTS_DIR):
                        _download(repository, file, path / RESTORE_DIR / file.path, on_progress)
                recover_staged(path / RESTORE_DIR)
        return [_move_into_place(path) for path in directories.values()]


def _select_directories(backup: Manifest, directory: Path, shard: int | None) -> dict[int, Path]:
    """Return the data directory of each shard to restore, in the order of the shard numbers."""
    count = len(backup.shards)
    if shard is None and count > 1:
        return {number: shard_data_dir(directory, number, count) for number in range(count)}
    if shard is not None and not 0 <= shard < count:
        raise ConfigError(f"backup {backup.id} has no shard {shard}. Next step: pass a --shard from 0 to {count - 1}")
    return {shard or 0: directory}


@contextlib.contextmanager
def _locked(root: Path, directories: Mapping[int, Path]) -> Iterator[None]:
    """Lock the data directories, which are ``root`` or all of its entries, and convert OSError to StorageError."""
    try:
        if root not in directories.values() and root.exists():
            _check_empty(root, [path.name for path in directories.values()])
        with contextlib.ExitStack() as locks:
            for path in directories.values():
                locks.callback(DataDir.lock(path).close)
            yield
    except OSError as error:
        raise StorageError(f"cannot write to {root}: {error}") from error


def _check_empty(directory: Path, already_moved: Collection[str] = ()) -> None:
    """Raise ConfigError if the directory contains anything but the entries that this restore has moved there."""
    if unexpected := sorted({entry.name for entry in directory.iterdir()} - _IGNORED_ENTRIES - {*already_moved}):
        raise ConfigError(
            f"cannot restore into {directory}: the directory is not empty (it contains {', '.join(unexpected[:3])}). "
            "Next step: choose an empty directory"
        )


def _read_restore_key(staging_dir: Path) -> str:
    """Return the restore key from ``_KEY_FILE``, or an empty string if there is no restore to resume."""
    try:
        return (staging_dir / _KEY_FILE).read_text()
    except FileNotFoundError:
        return ""


def _prepare_staging(staging_dir: Path, restore_key: str) -> None:
    """Prepare the staging directory. Keep its files only if they belong to the same restore."""
    if _read_restore_key(staging_dir) == restore_key:
        return
    # Remove _KEY_FILE first, so that an interrupted deletion does not leave files that look resumable.
    (staging_dir / _KEY_FILE).unlink(missing_ok=True)
    shutil.rmtree(staging_dir, ignore_errors=True)
    staging_dir.mkdir()
    write_file_atomic(staging_dir / _KEY_FILE, restore_key.encode())


def _download(repository: Repository, file: StoredFile, path: Path, on_progress: Callable[[int], None]) -> None:
    """Download one file and verify its checksum. The file appears at ``path`` atomically."""
    if path.exists():  # An earlier attempt downloaded and verified it.
        on_progress(file.size)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    partial_path = path.with_name(f"{path.name}.part")
    try:
        with repository.open(f"{FILES}/{file.sha256}") as content, partial_path.open("wb") as target:
            shutil.copyfileobj(content, target, CHUNK_BYTES)
            target.flush()
            full_fsync(target.fileno())
    except FileNotFoundError:
        raise RepositoryError(f"{file.path} is missing from this backup. {_BAD_BACKUP_ADVICE}") from None
    with partial_path.open("rb") as written:
        if compute_sha256(written, on_progress) != file.sha256:
            raise RepositoryError(f"{file.path} is corrupt in this backup: checksum mismatch. {_BAD_BACKUP_ADVICE}")
    partial_path.rename(path)


def _choose_prefix(staging_dir: Path, randrange: Callable[[int], int]) -> str:
    """Return a new prefix, or that of the interrupted restore, so that its uploads are neither repeated nor leaked."""
    if not (path := staging_dir / _PREFIX_FILE).exists():
        rng = Random(randrange(2**128))  # noqa: S311 (a prefix must be unique, but is not secret)
        write_file_atomic(path, generate_prefix(rng).encode())
    return path.read_text()


async def _upload_objects(
    repository: Repository, bucket: Bucket, rows: Iterable[ObjectRow], on_progress: Callable[[int], None]
) -> None:
    """Copy each object from the repository to its row's path, unless it is there already, and read it back."""
    for row in rows:
        if not await is_object_intact(bucket, row):
            await bucket.put(row.path, _read_object(repository, row))
            if not await is_object_intact(bucket, row):
                raise Unavailable(f"the bucket returned damaged content for {row.path}. Next step: run this again")
        on_progress(row.size)


def _read_object(repository: Repository, row: ObjectRow) -> bytes:
    name = OBJECTS_DIR + row.name
    try:
        with repository.open(f"{FILES}/{row.sha256.hex()}") as file:
            content = file.read()
    except FileNotFoundError:
        raise RepositoryError(f"{name} is missing from this backup. {_BAD_BACKUP_ADVICE}") from None
    if hashlib.sha256(content).digest() != row.sha256:
        raise RepositoryError(f"{name} is corrupt in this backup: checksum mismatch. {_BAD_BACKUP_ADVICE}")
    return content


def _move_into_place(directory: Path) -> StoredIdentity:
    """Move the staged files into the data directory, unless an interrupted restore has done so."""
    if (staging_dir := directory / RESTORE_DIR).exists():
        names = ("identity", *(name for name in METADATA_FILES if name != "identity"), ERASED_FILE, "db")
        remaining = [name for name in names if (staging_dir / name).exists()]
        _check_empty(directory, {*names} - {*remaining})
        for name in remaining:
            (staging_dir / name).rename(directory / name)
        sync_directory(directory)
        # Rename before deleting. A node removes CHECKPOINT_DIR at startup, which completes an interrupted deletion.
        staging_dir.rename(directory / CHECKPOINT_DIR)
        shutil.rmtree(directory / CHECKPOINT_DIR)
    stored_identity = IdentityFile(directory).read()
    if stored_identity is None:
        raise ConfigError(f"{directory} was emptied during the restore. Next step: restore into an empty directory")
    return stored_identity
