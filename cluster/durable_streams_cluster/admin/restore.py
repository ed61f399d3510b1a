"""Restore of a backup into a data directory, as a new single-node cluster that other nodes can join.

Each shard has its own data directory, and the restore works in a staging directory inside it. A node does not start
while that exists. The restore can be interrupted at any point and resumes without downloading files again. Once all
shards are staged, their files are moved into place.

The objects of a backup are not staged. They go from the repository to the bucket, under a new prefix for each shard.
The split of a final backup leaves them where they are instead.
"""

import asyncio
import contextlib
import hashlib
import math
import shutil
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from pathlib import Path
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile
from durable_streams_client.admin.backup.operations import FILES, ProgressCallback, compute_sha256
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Repository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.admin.checkpoint import OBJECTS_DIR
from durable_streams_cluster.admin.offline import inspect_data_dir, is_object_intact, recover
from durable_streams_cluster.admin.split import SplitHook, split_checkpoint
from durable_streams_cluster.cold_tier.ownership import generate_prefix
from durable_streams_cluster.common.errors import ConfigError, NewerBuildRequired, StorageError, Unavailable
from durable_streams_cluster.common.limits import DiskPlan, Limits
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.replica.unsafe_recovery import DataDirInfo
from durable_streams_cluster.storage.ballast import stat_disk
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
from durable_streams_cluster.storage.io_errors import is_disk_full
from durable_streams_cluster.streams.objects import ObjectRow, PrefixClaim
from durable_streams_cluster.streams.recovery import RestorePoint
from durable_streams_common.fsync import full_fsync
from durable_streams_proto.slots import SlotMap

_KEY_FILE, _PREFIX_FILE, _DONE_FILE = "backup", "prefix", "done"
"""Marker files in the staging directory.

``_KEY_FILE`` holds the restore key: the backup ID, the shard, the node name and the bucket URL. An interrupted restore
is resumed only if its key matches. ``_PREFIX_FILE`` holds the shard's new prefix in the bucket. ``_DONE_FILE`` exists
once the files are ready to be moved into place.
"""
_PARENT_DIR = "parent"
"""The subdirectory that holds a checkpoint while it is being split. It is in its last child's staging directory."""
_IGNORED_ENTRIES = frozenset((RESTORE_DIR, "lock", "lost+found"))
"""Entries that a data directory may contain and still count as empty."""
_BAD_BACKUP_ADVICE = "Nothing was restored. Next step: restore another backup; see 'admin backup list'"


class TargetBucket(NamedTuple):
    """The bucket of the restored cluster."""

    url: str
    bucket: Bucket


class Split(NamedTuple):
    """The parameters of a restore into more shards than the backup has."""

    shard_count: int
    """A multiple of the backup's shard count."""
    hooks: Sequence[SplitHook]
    on_copy: Callable[[int, int], None]
    """Called with a new shard's number and the number of additional bytes that were written to it."""


def has_objects(backup: Manifest) -> bool:
    """Return whether the cluster kept data in a bucket, so that a restore needs one too."""
    return any(file.path.startswith(OBJECTS_DIR) for file in backup.files)


def restore(
    repository: Repository,
    backup: Manifest,
    directory: Path,
    node: str | None,
    randrange: Callable[[int], int],
    on_progress: ProgressCallback,
    shard: int | None = None,
    target: TargetBucket | None = None,
    *,
    split: Split | None = None,
) -> list[StoredIdentity]:
    """Restore ``backup`` into ``directory`` and return the node's new identity in each restored shard.

    Args:
        repository: The backup repository.
        backup: The manifest of the backup to restore.
        directory: An empty directory, or one that holds an interrupted restore.
        node: The new node name. Defaults to the name of the node from which the first restored shard was backed up.
        randrange: Returns a random integer below its argument.
        on_progress: Called with the number of additional bytes read from the repository, and their total.
        shard: The only shard to restore. By default, each of several shards gets a subdirectory, as with
            ``serve --shards``.
        target: The bucket to which the backup's objects are uploaded.
        split: Set to increase the shard count. ``shard`` is then one of the new shards.

    Raises:
        ConfigError: The directory contains other files, the backup has no such shard, or it needs a bucket.
        NewerBuildRequired: The backup needs a higher feature level than this build supports.
        RepositoryError: A file of the backup is missing, corrupt or unreadable.
        StorageError: The directory is too small or not writable, or a store was corrupt when it was backed up.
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
            "--bucket URL. You can use the old cluster's bucket, because a restore does not change existing objects. "
            "The split of a final backup needs that bucket"
        )
    shard_count = split.shard_count if split is not None else len(backup.shards)
    directories = _select_directories(directory, shard_count, shard)
    node = node or backup.shards[_parent_of(min(directories), shard_count, backup)].node
    stager = _Stager(repository, backup, directories, node, randrange, on_progress, target, split)
    with _locked(directory, directories):
        stager.stage_all()
        return [_move_into_place(path) for path in directories.values()]


def _parent_of(shard: int, shard_count: int, backup: Manifest) -> int:
    """Return the shard of the backup that has the slots of ``shard``, one of ``shard_count`` restored shards."""
    return shard * len(backup.shards) // shard_count


@dataclass(frozen=True)
class _Stager:
    """The builder of the staging directories. See ``restore`` for the attributes."""

    repository: Repository
    backup: Manifest
    directories: Mapping[int, Path]
    node: str
    randrange: Callable[[int], int]
    on_progress: ProgressCallback
    target: TargetBucket | None
    split: Split | None

    def stage_all(self) -> None:
        """Stage every shard that an earlier attempt has not staged."""
        # The last shard is prepared first, staged last and moved last. So its state is that of the whole restore.
        if self._is_staged(max(self.directories)):
            return
        for path in self.directories.values():
            _check_empty(path)
        for shard in reversed([*self.directories]):
            _prepare_staging(self._staging_dir(shard), self._restore_key(shard))
        pending: dict[int, list[int]] = {}
        for shard in filterfalse(self._is_staged, self.directories):
            pending.setdefault(_parent_of(shard, self._shard_count, self.backup), []).append(shard)
        self._check_space(pending)
        total_bytes = sum(self._transfer_bytes(parent, len(shards)) for parent, shards in pending.items())
        for parent, shards in pending.items():
            self._stage(parent, shards, lambda count: self.on_progress(count, total_bytes))

    @property
    def _shard_count(self) -> int:
        return self.split.shard_count if self.split is not None else len(self.backup.shards)

    @property
    def _predecessor(self) -> str:
        return self.backup.cluster if self.split is not None and self.backup.is_final else ""

    def _staging_dir(self, shard: int) -> Path:
        return self.directories[shard] / RESTORE_DIR

    def _restore_key(self, shard: int) -> str:
        url = self.target.url if self.target else ""
        return f"{self.backup.id} {shard}/{self._shard_count} {self.node} {url} {self._predecessor}"

    def _is_staged(self, shard: int) -> bool:
        staging_dir = self._staging_dir(shard)
        return (staging_dir / _DONE_FILE).exists() and _read_restore_key(staging_dir) == self._restore_key(shard)

    def _store_files(self, parent: int) -> list[StoredFile]:
        return [file for file in self.backup.shards[parent].files if not file.path.startswith(OBJECTS_DIR)]

    def _store_bytes(self, parent: int) -> int:
        return sum(file.size for file in self._store_files(parent))

    def _transfer_bytes(self, parent: int, child_count: int) -> int:
        object_bytes = self.backup.shards[parent].size - self._store_bytes(parent)
        return self._store_bytes(parent) + (0 if self._predecessor else child_count * object_bytes)

    def _check_space(self, pending: Mapping[int, Sequence[int]]) -> None:
        """Raise StorageError unless the pending shards fit on the disk, with the reserve that a node needs."""
        staging_dirs = [self._staging_dir(shard) for shards in pending.values() for shard in shards]
        sizes, disk = [self._store_bytes(parent) for parent in pending], stat_disk(staging_dirs[0])
        needed_bytes = self._required_bytes(sizes, disk.total_bytes)
        needed_bytes -= sum(file.stat().st_size for path in staging_dirs for file in path.rglob("*"))
        if disk.free_bytes < needed_bytes:
            # A larger disk has a larger reserve, and contains nothing from an earlier attempt.
            parents = {_parent_of(shard, self._shard_count, self.backup) for shard in self.directories}
            sufficient_bytes = self._required_bytes([*map(self._store_bytes, parents)], sys.maxsize)
            raise StorageError(
                f"the restore needs {needed_bytes / 1e6:.0f} MB in {staging_dirs[0].parent}, but only "
                f"{disk.free_bytes / 1e6:.0f} MB are free. Next step: free some space, or choose a disk with "
                f"{math.ceil(sufficient_bytes / 1e6)} MB free"
            )

    def _required_bytes(self, store_sizes: Sequence[int], disk_size: int) -> int:
        # A split stores one parent at a time in addition to the children. One child may get all of its parent's data.
        # The store that is being written also needs its ballast, and as much again for its WAL and its compactions.
        plan = DiskPlan.for_disk(Limits(), disk_size)
        split_bytes = max(store_sizes) + 2 * plan.ballast if self.split is not None else 0
        return sum(store_sizes) + plan.reserve + split_bytes

    def _stage(self, parent: int, shards: Sequence[int], on_progress: Callable[[int], None]) -> None:
        """Download one checkpoint, and stage the shards that are restored from it."""
        source = self._staging_dir(shards[-1]) / (_PARENT_DIR if self.split is not None else "")
        for file in self._store_files(parent):
            _download(self.repository, file, source / file.path, on_progress)
        report = _inspect_checkpoint(source)
        if self.split is None:
            self._recover(report, on_progress)
            return
        if self._predecessor and self.target is not None:
            asyncio.run(_check_objects_exist(self.target, report.objects))
        slots = SlotMap.even(self._shard_count)
        next_stream_id = max(part.next_stream_id for part in self.backup.shards)
        for shard in shards:
            staging_dir = self._staging_dir(shard)
            on_copy = partial(self.split.on_copy, shard)
            split_checkpoint(source, staging_dir, slots, shard, next_stream_id, self.split.hooks, on_copy)
            self._recover(_inspect_checkpoint(staging_dir), on_progress)
            (staging_dir / "ballast").unlink(missing_ok=True)  # The next shard needs the space.
        shutil.rmtree(source)

    def _recover(self, report: DataDirInfo, on_progress: Callable[[int], None]) -> None:
        """Upload the objects of a staged store, and make it a new cluster that reuses no later offset."""
        staging_dir, claim = Path(report.directory), None
        if self.target is not None:
            claim = PrefixClaim(_choose_prefix(staging_dir, self.randrange), self.target.url)
            if not self._predecessor:  # Only a sealed deployment never deletes its objects.
                copies = (replace(row, prefix=claim.prefix) for row in report.objects)
                asyncio.run(_upload_objects(self.repository, self.target.bucket, copies, on_progress))
        point = RestorePoint(
            backup_id=self.backup.id,
            generation_floor=max(part.generation_floor for part in self.backup.shards),
            predecessor=self._predecessor,
        )
        recover(report, self.randrange, self.node, point, claim)
        write_file_atomic(staging_dir / ERASED_FILE, b"")  # The time of the last erasure cycle is unknown.
        write_file_atomic(staging_dir / _DONE_FILE, b"")


def _inspect_checkpoint(path: Path) -> DataDirInfo:
    report = inspect_data_dir(path)
    if report.corruption:
        raise StorageError(
            f"the backup contains a corrupt store: {report.corruption}. Next step: restore another backup"
        )
    return report


async def _check_objects_exist(target: TargetBucket, rows: Sequence[ObjectRow]) -> None:
    """Raise ConfigError unless the bucket lists all the objects. None of them is downloaded."""
    missing = {row.path for row in rows}
    for prefix in {row.prefix for row in rows}:
        missing.difference_update(await target.bucket.list_paths(prefix))
    if missing:
        raise ConfigError(
            f"the new shards must read the old objects in place, but {target.url} lacks {min(missing)}. Next step: "
            "pass the bucket of the old deployment. If its objects are gone, restore without --split-into"
        )


def _select_directories(directory: Path, count: int, shard: int | None) -> dict[int, Path]:
    """Return the data directory of each shard to restore, in the order of the shard numbers."""
    if shard is None and count > 1:
        return {number: shard_data_dir(directory, number, count) for number in range(count)}
    if shard is not None and not 0 <= shard < count:
        raise ConfigError(
            f"the restored deployment has no shard {shard}. Next step: pass a --shard from 0 to {count - 1}"
        )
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
    except (OSError, StorageError) as error:
        if is_disk_full(error):  # The store's own advice is meant for a running node.
            raise StorageError(f"the disk of {root} is full. Next step: free some space and run this again") from error
        if isinstance(error, StorageError):
            raise
        raise StorageError(f"cannot write to {root}: {error}") from error


def _check_empty(directory: Path, already_moved: Collection[str] = ()) -> None:
    """Raise ConfigError if the directory contains anything but the entries that this restore has moved there."""
    if unexpected := sorted({entry.name for entry in directory.iterdir()} - _IGNORED_ENTRIES - {*already_moved}):
        raise ConfigError(
            f"cannot restore into {directory}: the directory is not empty (it contains {', '.join(unexpected[:3])}). "
            "Next step: choose an empty directory. If a restore into this one has completed, start the node instead"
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
