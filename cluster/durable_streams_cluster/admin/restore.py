"""Restore of a backup into a data directory, as a new single-node cluster that other nodes can join.

The restore works in a staging directory inside the data directory. It can be interrupted at any point and resumes
without downloading files again. In the last step the files are moved into place, the store last, so that a node never
starts on a partial restore.
"""

import contextlib
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile
from durable_streams_client.admin.backup.operations import FILES, digest_of
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Place
from durable_streams_client.errors import PlaceError
from durable_streams_cluster.admin.offline import inspect_data_dir, recover
from durable_streams_cluster.common.errors import ConfigError, FromNewerBuild, StorageError
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.storage.data_dir import COPY, RESTORING, SMALL_FILES, DataDir, sync_directory, write_file
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity

_WHICH, _DONE = "backup", "done"
"""Marker files in the staging directory: the backup ID and node name, and a flag that only the move remains."""
_ALLOWED = frozenset((RESTORING, "lock", "lost+found"))
"""Entries that a data directory may contain and still count as empty."""


def restore(
    kept: Place,
    backup: Manifest,
    directory: Path,
    node: str | None,
    draw: Callable[[int], int],
    moved: Callable[[int], None],
) -> StoredIdentity:
    """Restore ``backup`` into ``directory`` and return the node's new identity.

    Args:
        kept: The backup repository.
        backup: The manifest of the backup to restore.
        directory: An empty directory, or one that holds an interrupted restore.
        node: The new node name. Defaults to the name of the node that was backed up.
        draw: Returns a random integer below its argument.
        moved: Called with the number of additional bytes restored.

    Raises:
        ConfigError: The directory contains other files.
        FromNewerBuild: The backup needs a higher feature level than this build supports.
        PlaceError: A file of the backup is missing, corrupt or unreadable.
        StorageError: The directory is not writable, or the store was already corrupt when it was backed up.
    """
    if backup.feature_level > FEATURE_LEVEL:
        raise FromNewerBuild(
            f"backup {backup.id} was created by version {backup.version} and needs feature level "
            f"{backup.feature_level}, but this build supports only {FEATURE_LEVEL}. Next step: restore it with that "
            "version or a newer one"
        )
    with _held(directory):
        work, wanted = directory / RESTORING, f"{backup.id} {node or ''}"
        if not (work / _DONE).exists() or _begun(work) != wanted:
            _check_empty(directory)
            _begin(work, wanted)
            for file in backup.files:
                _fetch(kept, file, work / file.path, moved)
            _become(work, node, draw)
        return _move_into_place(work, directory)


@contextlib.contextmanager
def _held(directory: Path) -> Iterator[None]:
    """Lock the directory for the duration of the block, and convert OSError to StorageError."""
    held = DataDir.hold(directory)
    try:
        yield
    except OSError as error:
        raise StorageError(f"cannot write to {directory}: {error}") from error
    finally:
        held.close()


def _check_empty(directory: Path, moved: Collection[str] = ()) -> None:
    """Raise ConfigError if the directory contains anything but the entries that this restore has moved there."""
    if found := sorted({each.name for each in directory.iterdir()} - _ALLOWED - {*moved}):
        raise ConfigError(
            f"cannot restore into {directory}: the directory is not empty (it contains {', '.join(found[:3])}). "
            "Next step: choose an empty directory"
        )


def _begun(work: Path) -> str:
    """Return the key of the restore in the staging directory, or an empty string if there is none to resume."""
    try:
        return (work / _WHICH).read_text()
    except FileNotFoundError:
        return ""


def _begin(work: Path, wanted: str) -> None:
    """Prepare the staging directory. Keep its files only if they belong to the same restore."""
    if _begun(work) == wanted:
        return
    # Remove the marker first, so that an interrupted deletion does not leave files that look resumable.
    (work / _WHICH).unlink(missing_ok=True)
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    write_file(work / _WHICH, wanted.encode())


def _fetch(kept: Place, file: StoredFile, path: Path, moved: Callable[[int], None]) -> None:
    """Download one file and verify its checksum. The file appears at ``path`` atomically."""
    if path.exists():  # An earlier attempt downloaded and verified it.
        moved(file.size)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(f"{path.name}.part")
    step = "Nothing was restored. Next step: restore another backup; see 'admin backup list'"
    try:
        with kept.open(f"{FILES}/{file.sha256}") as content, draft.open("wb") as target:
            shutil.copyfileobj(content, target, CHUNK_BYTES)
            target.flush()
            os.fsync(target.fileno())
    except FileNotFoundError:
        raise PlaceError(f"{file.path} is missing from this backup. {step}") from None
    with draft.open("rb") as written:
        if digest_of(written, moved) != file.sha256:
            raise PlaceError(f"{file.path} is corrupt in this backup: checksum mismatch. {step}")
    draft.rename(path)


def _become(work: Path, node: str | None, draw: Callable[[int], int]) -> None:
    """Verify the staged store and make it a new cluster, so that offsets issued after the backup are never reused."""
    found = inspect_data_dir(work)
    if found.damage:
        raise StorageError(f"the backup contains a corrupt store: {found.damage}. Next step: restore another backup")
    recover(found, draw, node)
    write_file(work / _DONE, b"")


def _move_into_place(work: Path, directory: Path) -> StoredIdentity:
    names = ("identity", *(name for name in SMALL_FILES if name != "identity"), "db")
    waiting = [name for name in names if (work / name).exists()]
    _check_empty(directory, {*names} - {*waiting})
    for name in waiting:
        (work / name).rename(directory / name)
    sync_directory(directory)
    work.rename(directory / COPY)  # If the deletion is interrupted, the next start removes this directory.
    shutil.rmtree(directory / COPY)
    stored = IdentityFile(directory).read()
    assert stored is not None
    return stored
