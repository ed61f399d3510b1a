"""Restore of a backup into a data directory, as a new single-node cluster that other nodes can join.

Each shard has its own data directory, and the restore works in a staging directory inside it. A node does not start
while that exists. The restore can be interrupted at any point and resumes without downloading files again. Once all
shards are staged, their files are moved into place.
"""

import contextlib
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile
from durable_streams_client.admin.backup.operations import FILES, compute_sha256
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Repository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.admin.offline import inspect_data_dir, recover
from durable_streams_cluster.common.errors import ConfigError, NewerBuildRequired, StorageError
from durable_streams_cluster.raft import FEATURE_LEVEL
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
from durable_streams_cluster.streams.recovery import RestorePoint
from durable_streams_common.fsync import full_fsync

_KEY_FILE, _DONE_FILE = "backup", "done"
"""Marker files in the staging directory.

``_KEY_FILE`` holds the restore key: the backup ID, the shard and the node name. An interrupted restore is resumed only
if its key matches. ``_DONE_FILE`` exists once the files are ready to be moved into place.
"""
_IGNORED_ENTRIES = frozenset((RESTORE_DIR, "lock", "lost+found"))
"""Entries that a data directory may contain and still count as empty."""


def restore(
    repository: Repository,
    backup: Manifest,
    directory: Path,
    node: str | None,
    randrange: Callable[[int], int],
    on_progress: Callable[[int], None],
    shard: int | None = None,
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

    Raises:
        ConfigError: The directory contains other files, or the backup has no such shard.
        NewerBuildRequired: The backup needs a higher feature level than this build supports.
        RepositoryError: A file of the backup is missing, corrupt or unreadable.
        StorageError: The directory is not writable, or a store was already corrupt when it was backed up.
    """
    newest = max(backup.shards, key=lambda part: part.feature_level)
    if newest.feature_level > FEATURE_LEVEL:
        raise NewerBuildRequired(
            f"backup {backup.id} was created by version {newest.version} and needs feature level "
            f"{newest.feature_level}, but this build supports only {FEATURE_LEVEL}. Next step: restore it with that "
            "version or a newer one"
        )
    directories = _select_directories(backup, directory, shard)
    node = node or backup.shards[min(directories)].node
    restore_keys = {number: f"{backup.id} {number} {node}" for number in directories}

    def is_staged(number: int) -> bool:
        staging_dir = directories[number] / RESTORE_DIR
        return (staging_dir / _DONE_FILE).exists() and _read_restore_key(staging_dir) == restore_keys[number]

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
                    _download(repository, file, path / RESTORE_DIR / file.path, on_progress)
                _recover_staged(path / RESTORE_DIR, backup, node, randrange)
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
    advice = "Nothing was restored. Next step: restore another backup; see 'admin backup list'"
    try:
        with repository.open(f"{FILES}/{file.sha256}") as content, partial_path.open("wb") as target:
            shutil.copyfileobj(content, target, CHUNK_BYTES)
            target.flush()
            full_fsync(target.fileno())
    except FileNotFoundError:
        raise RepositoryError(f"{file.path} is missing from this backup. {advice}") from None
    with partial_path.open("rb") as written:
        if compute_sha256(written, on_progress) != file.sha256:
            raise RepositoryError(f"{file.path} is corrupt in this backup: checksum mismatch. {advice}")
    partial_path.rename(path)


def _recover_staged(staging_dir: Path, backup: Manifest, node: str, randrange: Callable[[int], int]) -> None:
    """Verify the staged store and make it a new cluster, so that offsets issued after the backup are never reused."""
    report = inspect_data_dir(staging_dir)
    if report.corruption:
        raise StorageError(
            f"the backup contains a corrupt store: {report.corruption}. Next step: restore another backup"
        )
    recover(report, randrange, node, RestorePoint(backup.id, max(shard.generation_floor for shard in backup.shards)))
    write_file_atomic(staging_dir / ERASED_FILE, b"")  # The time of the last erasure cycle is unknown.
    write_file_atomic(staging_dir / _DONE_FILE, b"")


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
