"""Restore of a backup into a data directory, as a new single-node cluster that other nodes can join.

Each shard has its own data directory, and the restore works in a staging directory inside it. A node does not start
while that exists. The restore can be interrupted at any point and resumes without downloading files again. Once all
shards are staged, their files are moved into place.

A restore that is refused deletes what it has written. So does a different restore into the directory of an interrupted
one. The objects of a backup are not staged; see ``admin.objects``.
"""

import asyncio
import contextlib
import math
import shutil
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import filterfalse
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile
from durable_streams_client.admin.backup.operations import FILES, ProgressCallback, compute_sha256
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Repository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.admin.checkpoint import OBJECTS_DIR
from durable_streams_cluster.admin.objects import (
    LostObject,
    ObjectRestorer,
    RestoredObjects,
    TargetBucket,
    list_prefixes,
    marker_path,
)
from durable_streams_cluster.admin.offline import inspect_data_dir, recover
from durable_streams_cluster.admin.split import check_not_split, record_split, split_checkpoint
from durable_streams_cluster.admin.staging import (
    StagingCleaner,
    create_staging,
    read_attempt,
    read_restore_key,
    write_attempt,
)
from durable_streams_cluster.cold_tier.ownership import DELETING_FILE
from durable_streams_cluster.common.errors import ConfigError, NewerBuildRequired, StorageError
from durable_streams_cluster.common.limits import DiskPlan, Limits
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.replica.unsafe_recovery import DataDirInfo
from durable_streams_cluster.storage.ballast import stat_disk
from durable_streams_cluster.storage.bucket import check_access
from durable_streams_cluster.storage.data_dir import (
    CHECKPOINT_DIR,
    ERASED_FILE,
    METADATA_FILES,
    RESTORE_DIR,
    DataDir,
    is_shard_data_dir,
    shard_data_dir,
    sync_directory,
    write_file_atomic,
)
from durable_streams_cluster.storage.identity import IdentityFile, StoredIdentity
from durable_streams_cluster.storage.io_errors import is_disk_full
from durable_streams_cluster.storage.object_store import ObjectStoreBucket
from durable_streams_cluster.storage.rocksdb.read_only import ReadOnlyStore
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.objects import ObjectRow, PrefixClaim
from durable_streams_cluster.streams.recovery import RestorePoint
from durable_streams_common.fsync import delete_temporary_files, open_atomic
from durable_streams_proto.slots import SlotMap

_DONE_FILE = "done"
"""The file that marks a staging directory as ready to be moved into place. It lists the shard's lost objects."""
_PARENT_DIR = "parent"
"""The subdirectory that holds a checkpoint while it is being split. It is in its last child's staging directory."""
_IGNORED_ENTRIES = frozenset((RESTORE_DIR, "lock", "lost+found"))
"""Entries that a data directory may contain and still count as empty."""
_BAD_BACKUP_ADVICE = "Nothing was restored. Next step: restore another backup; see 'admin backup list'"


class DamagedBackupError(RepositoryError):
    """The backup lacks an intact copy of a file, so repeating the restore cannot help."""


class LostObjectsError(DamagedBackupError):
    """Objects have no intact copy, and the operator has not accepted the loss of all of them."""

    def __init__(self, lost: Sequence[LostObject]) -> None:
        names = sorted({entry.name for entry in lost})
        super().__init__(
            f"neither the repository nor the bucket has an intact copy of {len(names)} objects. Nothing was restored. "
            "Next step: pass a bucket that has them to --bucket, or accept the loss by adding "
            f"--without-objects {' '.join(names)}"
        )
        self.lost = lost


class RestoreResult(NamedTuple):
    """The result of a complete restore."""

    identities: list[StoredIdentity]
    """The node's new identity in each restored shard."""
    lost: list[LostObject]


class Split(NamedTuple):
    """The parameters of a restore into more shards than the backup has."""

    shard_count: int
    """A multiple of the backup's shard count."""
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
    on_warning: Callable[[str], None],
) -> RestoreResult:
    """Restore ``backup`` into ``directory``.

    Args:
        repository: The backup repository.
        backup: The manifest of the backup to restore.
        directory: An empty directory, or one that holds an interrupted restore.
        node: The new node name. Defaults to the name of the node from which the first restored shard was backed up.
        randrange: Returns a random integer below its argument.
        on_progress: Called with the number of additional bytes that were restored, and their total.
        shard: The only shard to restore. By default, each of several shards gets a subdirectory, as with
            ``serve --shards``.
        target: The bucket of the new cluster.
        split: Set to increase the shard count. ``shard`` is then one of the new shards.
        on_warning: Called if the remains of an abandoned restore cannot be deleted.

    Raises:
        ConfigError: The directory contains other files, or the backup has no such shard, needs a bucket, or is final
            and its deployment has been split before.
        LostObjectsError: Objects have no intact copy.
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
            "--bucket URL. The old cluster's bucket is the fastest choice, and the split of a final backup needs it"
        )
    shard_count = split.shard_count if split is not None else len(backup.shards)
    directories = _select_directories(directory, shard_count, shard)
    node = node or backup.shards[_parent_of(min(directories), shard_count, backup)].node
    cleaner = StagingCleaner(repository, ObjectStoreBucket, on_warning)
    stager = _Stager(repository, backup, directories, node, randrange, on_progress, target, split, cleaner)
    with _locked(directory, directories, cleaner):
        stager.stage_all()
        lost = [entry for path in directories.values() for entry in _read_lost_objects(path / RESTORE_DIR)]
        return RestoreResult([_move_into_place(path) for path in directories.values()], lost)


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
    cleaner: StagingCleaner
    _lost: list[LostObject] = field(default_factory=list)

    def stage_all(self) -> None:
        """Stage every shard that an earlier attempt has not staged."""
        # The last shard is prepared first, staged last and moved last. So its state is that of the whole restore.
        if self._is_staged(max(self.directories)):
            return
        for path in self.directories.values():
            _check_empty(path)
        try:
            self._prepare()
            self._stage_pending()
        except ConfigError, DamagedBackupError, OSError, StorageError:
            # After any other error, such as an outage of the bucket or the repository, the next run resumes.
            for shard in reversed([*self.directories]):
                self.cleaner.discard(self._staging_dir(shard))
            raise

    def _prepare(self) -> None:
        """Prepare the staging directories. Keep their files only if they belong to the same restore."""
        url = self.target.url if self.target else ""
        for shard in reversed([*self.directories]):
            staging_dir = self._staging_dir(shard)
            if read_restore_key(staging_dir) != self._restore_key(shard):
                self.cleaner.discard(staging_dir)
                create_staging(staging_dir, self._restore_key(shard), url, self.randrange)
        if self._predecessor:
            check_not_split(self.repository, self.backup, self._shard_count, self._read_attempt_ids())

    def _stage_pending(self) -> None:
        pending: dict[int, list[int]] = {}
        for shard in filterfalse(self._is_staged, self.directories):
            pending.setdefault(_parent_of(shard, self._shard_count, self.backup), []).append(shard)
        self._check_space(pending)
        total_bytes = sum(self._transfer_bytes(parent, len(shards)) for parent, shards in pending.items())
        for parent, shards in pending.items():
            self._stage(parent, shards, lambda count: self.on_progress(count, total_bytes))
        if self._has_unaccepted_loss:
            raise LostObjectsError(self._lost)

    @property
    def _has_unaccepted_loss(self) -> bool:
        return self.target is not None and any(entry.name not in self.target.dispensable for entry in self._lost)

    @cached_property
    def _object_restorer(self) -> ObjectRestorer:
        assert self.target is not None
        # Writes are paused during the split of a final backup, which therefore downloads no object.
        target = self.target._replace(verifies_content=False) if self._predecessor else self.target
        return ObjectRestorer(self.repository, target, ObjectStoreBucket)

    def _read_attempt_ids(self) -> dict[int, str]:
        return {shard: read_attempt(self._staging_dir(shard)).id for shard in self.directories}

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
        return (staging_dir / _DONE_FILE).exists() and read_restore_key(staging_dir) == self._restore_key(shard)

    def _store_files(self, parent: int) -> list[StoredFile]:
        return [file for file in self.backup.shards[parent].files if not file.path.startswith(OBJECTS_DIR)]

    def _store_bytes(self, parent: int) -> int:
        return sum(file.size for file in self._store_files(parent))

    def _transfer_bytes(self, parent: int, child_count: int) -> int:
        object_bytes = self.backup.shards[parent].size - self._store_bytes(parent)
        return self._store_bytes(parent) + child_count * object_bytes

    def _check_space(self, pending: Mapping[int, Sequence[int]]) -> None:
        """Raise StorageError unless the pending shards fit on the disk, with the reserve that a node needs."""
        staging_dirs = [self._staging_dir(shard) for shards in pending.values() for shard in shards]
        sizes = [self._store_bytes(parent) for parent in pending]
        disk = stat_disk(staging_dirs[0])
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
            self._recover(shards[0], report, on_progress)
            return
        if self._predecessor and self.target is not None:
            asyncio.run(_check_old_bucket(self.target, report.objects))
        slots = SlotMap.even(self._shard_count)
        next_stream_id = max(part.next_stream_id for part in self.backup.shards)
        for shard in shards:
            staging_dir = self._staging_dir(shard)
            on_copy = partial(self.split.on_copy, shard)
            split_checkpoint(source, staging_dir, slots, shard, next_stream_id, on_copy)
            self._recover(shard, _inspect_checkpoint(staging_dir), on_progress)
            (staging_dir / "ballast").unlink(missing_ok=True)  # The next shard needs the space.
        shutil.rmtree(source)

    def _recover(self, shard: int, report: DataDirInfo, on_progress: Callable[[int], None]) -> None:
        """Restore the objects of a staged store, and make it a new cluster that reuses no later offset."""
        staging_dir = self._staging_dir(shard)
        claim = None
        objects = RestoredObjects([], [])
        if self.target is not None:
            claim = PrefixClaim(read_attempt(staging_dir).prefix, self.target.url)
            unsafe_prefixes: set[str] = set()
            if not self._predecessor:  # Only a sealed deployment never deletes its objects.
                unsafe_prefixes = asyncio.run(_protect_old_prefixes(self.target, staging_dir, report.objects))
            with contextlib.closing(ReadOnlyStore.open(staging_dir)) as kv:
                view = StreamReader(kv)
                objects = asyncio.run(self._object_restorer.restore(view, claim.prefix, unsafe_prefixes, on_progress))
        self._lost.extend(objects.lost)
        if self._has_unaccepted_loss:
            return  # The remaining shards are still examined, so that one error names all lost objects.
        point = RestorePoint(
            backup_id=self.backup.id,
            generation_floor=max(part.generation_floor for part in self.backup.shards),
            predecessor=self._predecessor,
        )
        recover(report, self.randrange, self.node, point, claim, objects.rows)
        write_file_atomic(staging_dir / ERASED_FILE, b"")  # The time of the last erasure cycle is unknown.
        if self._predecessor and shard == max(self.directories):
            record_split(self.repository, self.backup, self._shard_count, self._read_attempt_ids())
        write_file_atomic(staging_dir / _DONE_FILE, msgspec.json.encode(objects.lost))


def _read_lost_objects(staging_dir: Path) -> list[LostObject]:
    if not staging_dir.exists():  # An interrupted restore has moved the shard into place.
        return []
    return msgspec.json.decode((staging_dir / _DONE_FILE).read_bytes(), type=list[LostObject])


def _inspect_checkpoint(path: Path) -> DataDirInfo:
    report = inspect_data_dir(path)
    if report.corruption:
        raise StorageError(
            f"the backup contains a corrupt store: {report.corruption}. Next step: restore another backup"
        )
    return report


async def _check_old_bucket(target: TargetBucket, rows: Sequence[ObjectRow]) -> None:
    """Raise ConfigError if the bucket has nothing under the prefixes of the objects."""
    if rows and not await list_prefixes(target.bucket, rows):
        raise ConfigError(
            f"the new shards must read the old objects in place, but {target.url} lacks {rows[0].prefix}. Next step: "
            "pass the bucket of the old deployment. If its objects are gone, run admin repair-bucket first"
        )


async def _protect_old_prefixes(target: TargetBucket, staging_dir: Path, rows: Sequence[ObjectRow]) -> set[str]:
    """Keep the original, which may still run or be restarted, from deleting the objects that are in the bucket.

    Returns:
        The prefixes under which a sweep is already deleting. List the objects only after this call.
    """
    attempt = read_attempt(staging_dir)
    listed = await list_prefixes(target.bucket, rows)
    old_prefixes = {row.prefix for row in rows if row.path in listed} - {attempt.prefix}
    markers = {marker_path(prefix, attempt.id) for prefix in old_prefixes}
    write_attempt(staging_dir, replace(attempt, markers=tuple(sorted({*attempt.markers, *markers}))))
    for path in markers:
        await target.bucket.put(path, b"")
    listed = await list_prefixes(target.bucket, rows)
    return {prefix for prefix in old_prefixes if f"{prefix}/{DELETING_FILE}" in listed}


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
def _locked(root: Path, directories: Mapping[int, Path], cleaner: StagingCleaner) -> Iterator[None]:
    """Lock the data directories, which are ``root`` or all of its entries, and convert OSError to StorageError."""
    try:
        if root.is_dir():
            _discard_other_layout(root, directories.values(), cleaner)
            if root not in directories.values():
                _check_empty(root, [path.name for path in directories.values()])
        is_new_root = not root.exists()
        with contextlib.ExitStack() as locks:
            if is_new_root:
                locks.callback(_remove_if_empty, root)
            for path in directories.values():
                is_new = not path.exists()
                has_lock_file = (path / "lock").exists()
                locks.callback(DataDir.lock(path).close)
                if is_new:
                    locks.callback(_remove_if_empty, path)
                if not has_lock_file:
                    locks.callback(_remove_unused_lock_file, path)
            yield
    except (OSError, StorageError) as error:
        if is_disk_full(error):  # The store's own advice is meant for a running node.
            raise StorageError(f"the disk of {root} is full. Next step: free some space and run this again") from error
        if isinstance(error, StorageError):
            raise
        raise StorageError(f"cannot write to {root}: {error}") from error


def _remove_unused_lock_file(directory: Path) -> None:
    """Remove the lock file of a locked directory that holds neither a store nor a restore."""
    if not (directory / "db").exists() and not (directory / RESTORE_DIR).exists():
        (directory / "lock").unlink()


def _remove_if_empty(directory: Path) -> None:
    with contextlib.suppress(OSError):
        directory.rmdir()


def _discard_other_layout(root: Path, directories: Collection[Path], cleaner: StagingCleaner) -> None:
    """Delete the remains of an interrupted restore with another shard count, unless ``root`` has any other files."""
    abandoned = [path for path in root.iterdir() if is_shard_data_dir(path) and path not in directories]
    if _list_unexpected(root, [path.name for path in (*abandoned, *directories)]):
        return
    if any(map(_list_unexpected, abandoned)):
        return
    if root not in directories and (root / RESTORE_DIR).exists():
        abandoned.append(root)
    # Begin with the last shard, whose state is that of the whole restore.
    for path in sorted(abandoned, key=lambda path: (len(path.name), path.name), reverse=True):
        with contextlib.closing(DataDir.lock(path)):
            cleaner.discard(path / RESTORE_DIR)
            _remove_unused_lock_file(path)
        if path != root:
            _remove_if_empty(path)


def _list_unexpected(directory: Path, expected: Collection[str] = ()) -> list[str]:
    return sorted({entry.name for entry in directory.iterdir()} - _IGNORED_ENTRIES - {*expected})


def _check_empty(directory: Path, already_moved: Collection[str] = ()) -> None:
    """Raise ConfigError if the directory contains anything but the entries that this restore has moved there."""
    if unexpected := _list_unexpected(directory, already_moved):
        raise ConfigError(
            f"cannot restore into {directory}: the directory is not empty (it contains {', '.join(unexpected[:3])}). "
            "Next step: choose an empty directory. If a restore into this one has completed, start the node instead"
        )


def _download(repository: Repository, file: StoredFile, path: Path, on_progress: Callable[[int], None]) -> None:
    """Download one file and verify its checksum. The file appears at ``path`` atomically."""
    if path.exists():  # An earlier attempt downloaded and verified it.
        on_progress(file.size)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    delete_temporary_files(path)
    with open_atomic(path) as target:
        try:
            with repository.open(f"{FILES}/{file.sha256}") as content:
                shutil.copyfileobj(content, target, CHUNK_BYTES)
        except FileNotFoundError:
            raise DamagedBackupError(f"{file.path} is missing from this backup. {_BAD_BACKUP_ADVICE}") from None
        target.flush()
        with Path(target.name).open("rb") as written:
            checksum = compute_sha256(written, on_progress)
        if checksum != file.sha256:
            raise DamagedBackupError(f"{file.path} is corrupt in this backup: checksum mismatch. {_BAD_BACKUP_ADVICE}")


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
