"""A data directory from a backup: that of a new cluster of one node, which others can join.

All happens in a folder within it, and can be ended at any moment and begun again: what arrived is not asked for twice.
At last the files take their places, the store behind all else, so that no node starts on a part of them.
"""

import contextlib
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile
from durable_streams_client.admin.backup.operations import FILES, digest_of
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Place, PlaceError
from durable_streams_cluster.admin.offline import look, recover
from durable_streams_cluster.common.errors import ConfigError, FromNewerBuild, StorageError
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.storage.data_dir import COPY, RESTORING, SMALL_FILES, DataDir, sync_directory, write_file
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity

_WHICH, _DONE = "backup", "done"
"""Which backup is to be what node; and that it is, and has only to take its place."""
_ALLOWED = frozenset((RESTORING, "lock", "lost+found"))
"""What an empty directory may have."""


def restore(
    kept: Place,
    backup: Manifest,
    directory: Path,
    node: str | None,
    draw: Callable[[int], int],
    moved: Callable[[int], None],
) -> StoredIdentity:
    """Make ``directory`` that of a node which has all that ``backup`` has.

    Args:
        kept: Where backups are.
        backup: Which one.
        directory: Empty, or where this was ended before.
        node: What the node is to be called; None: as the one whose files these are.
        draw: Gives a random number below its argument.
        moved: Is told how many bytes more are here.

    Raises:
        ConfigError: something else is in the directory.
        FromNewerBuild: this build cannot use the backup.
        PlaceError: a file of the backup is missing, damaged or cannot be read.
        StorageError: the directory cannot be written; or what is in the backup was damaged before.
    """
    if backup.feature_level > FEATURE_LEVEL:
        raise FromNewerBuild(
            f"backup {backup.id} is of version {backup.version}, and needs feature level {backup.feature_level}; this "
            f"build knows {FEATURE_LEVEL}. Next step: restore it with that version, or a newer one"
        )
    with _held(directory):
        work, wanted = directory / RESTORING, f"{backup.id} {node or ''}"
        if not (work / _DONE).exists() or _begun(work) != wanted:
            _check_empty(directory)
            _begin(work, wanted)
            for file in backup.files:
                _fetch(kept, file, work / file.path, moved)
            _become(work, node, draw)
        return _move(work, directory)


@contextlib.contextmanager
def _held(directory: Path) -> Iterator[None]:
    """Nobody else uses it meanwhile; what the system says against it is told."""
    held = DataDir.hold(directory)
    try:
        yield
    except OSError as error:
        raise StorageError(f"{directory} cannot be written: {error}") from error
    finally:
        held.close()


def _check_empty(directory: Path, moved: Collection[str] = ()) -> None:
    """Raise ConfigError: it has something that a restore did not put there (``moved``)."""
    if found := sorted({each.name for each in directory.iterdir()} - _ALLOWED - {*moved}):
        raise ConfigError(
            f"{directory} has {', '.join(found[:3])} in it: a backup is restored into an empty directory. Next step: "
            "name another one"
        )


def _begun(work: Path) -> str:
    """What is being restored there; empty: nothing that can be gone on with."""
    try:
        return (work / _WHICH).read_text()
    except FileNotFoundError:
        return ""


def _begin(work: Path, wanted: str) -> None:
    """Go on with what is there of this backup; of another one, it is of no use."""
    if _begun(work) == wanted:
        return
    # First of all: if this ends before all is gone, nobody takes the rest for what it was.
    (work / _WHICH).unlink(missing_ok=True)
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    write_file(work / _WHICH, wanted.encode())


def _fetch(kept: Place, file: StoredFile, path: Path, moved: Callable[[int], None]) -> None:
    """One file, whole and as it was, or not at all."""
    if path.exists():  # From an attempt before, and checked then.
        moved(file.size)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(f"{path.name}.part")
    step = "Nothing was restored. Next step: restore another one; see admin backup list"
    try:
        with kept.open(f"{FILES}/{file.sha256}") as content, draft.open("wb") as target:
            shutil.copyfileobj(content, target, CHUNK_BYTES)
            target.flush()
            os.fsync(target.fileno())
    except FileNotFoundError:
        raise PlaceError(f"{file.path} is missing in this backup. {step}") from None
    with draft.open("rb") as written:
        if digest_of(written, moved) != file.sha256:
            raise PlaceError(f"{file.path} is damaged in this backup: it does not match its checksum. {step}")
    draft.rename(path)


def _become(work: Path, node: str | None, draw: Callable[[int], int]) -> None:
    """Read all of it through, and make it a cluster of its own: offsets beyond it are never given out again."""
    found = look(work)
    if found.damage:
        raise StorageError(f"the backup is of a damaged store: {found.damage}. Next step: restore another one")
    recover(found, draw, node)
    write_file(work / _DONE, b"")


def _move(work: Path, directory: Path) -> StoredIdentity:
    names = ("identity", *(each for each in SMALL_FILES if each != "identity"), "db")
    waiting = [name for name in names if (work / name).exists()]
    _check_empty(directory, {*names} - {*waiting})
    for name in waiting:
        (work / name).rename(directory / name)
    sync_directory(directory)
    work.rename(directory / COPY)  # Which goes at the next start, if this ends before it is gone.
    shutil.rmtree(directory / COPY)
    stored = IdentityFile(directory).read()
    assert stored is not None
    return stored
