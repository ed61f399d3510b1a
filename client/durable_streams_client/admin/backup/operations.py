"""Creation, listing and verification of backups."""

import asyncio
import contextlib
import hashlib
import io
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import IO, NamedTuple, Protocol

from durable_streams_client.admin.backup import markers
from durable_streams_client.admin.backup.manifest import (
    Manifest,
    ShardBackup,
    StoredFile,
    index_immutable_files,
    parse_manifest,
    parse_sequence,
)
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, ObjectReader, Repository, open_repository
from durable_streams_client.errors import AdminError, RepositoryError
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest

LABEL = "durable-streams-repository"
"""The empty file that identifies a repository, even if it has no backups."""
BACKUPS = "backups"
FILES = "files"
SPLITS = "splits"
"""The folder in which a restore records the split of a sealed deployment. Each name starts with ``DEPLOYMENT_``."""
SPOOL_BYTES = 32 * 1024 * 1024
"""The memory that buffers incoming files, shared among the shards. A larger file is spooled to a temporary file."""
PRUNE_POLL_INTERVAL_S = 5.0
"""The interval between checks for the end of a running prune."""

MANIFEST_NAME = re.compile(r"\d{8}T\d{6}Z-\d+-[0-9a-f]{8}\.json")

_sleep = asyncio.sleep
ProgressCallback = Callable[[int, int], None]
"""A progress callback. It receives the number of bytes since the last call and the total number of bytes."""


class CheckpointSource(Protocol):
    """The checkpoint of one shard, as returned by ``Admin.checkpoints``."""

    manifest: CheckpointManifest

    def read_files(self, file_indexes: Sequence[int]) -> AsyncIterator[bytes]:
        """Yield the contents of the given files in chunks, in order. Call this at most once."""
        ...


OpenCheckpoints = Callable[[], contextlib.AbstractAsyncContextManager[tuple[str, Sequence[CheckpointSource]]]]
"""``Admin.checkpoints``. Its context is the cluster or deployment ID, and the checkpoint of each shard in order."""


class RateLimiter:
    """A limiter of throughput in bytes per second."""

    def __init__(self, rate: int | None) -> None:
        """Create a limiter for ``rate`` bytes per second. None means unlimited."""
        self._rate = rate
        self._next_allowed_s = 0.0

    async def throttle(self, size: int) -> None:
        """Sleep long enough to account for ``size`` more bytes. Idle time does not build up burst credit."""
        if self._rate is not None:
            now = asyncio.get_running_loop().time()
            self._next_allowed_s = max(self._next_allowed_s, now) + size / self._rate
            await _sleep(self._next_allowed_s - now)


class BackupListing(NamedTuple):
    """The contents of a repository: its backups, oldest first, and its corrupt manifests."""

    backups: list[Manifest]
    corrupt: dict[str, str]
    """An error message for each manifest that cannot be parsed, by backup ID."""


def open_existing_repository(location: str, environ: Mapping[str, str]) -> Repository:
    """Return the repository at a location, and reject a location that has none.

    Args:
        location: A directory path, or ``s3://BUCKET[/PREFIX]``.
        environ: The environment, from which the ``AWS_*`` and ``BACKUP_AWS_*`` settings are read.

    Raises:
        RepositoryError: The location has no repository, or cannot be used.
    """
    repository = open_repository(location, environ)
    if not _is_repository(repository):
        raise RepositoryError(
            f"{location} is not a backup repository. Next step: check its spelling, and its mount or its AWS settings. "
            "To create a new repository, run admin backup create"
        )
    return repository


def ensure_repository(repository: Repository, location: str) -> bool:
    """Create a repository unless the location has one, and return whether it is new.

    Raises:
        RepositoryError: The location has files of another tool, or cannot be used.
    """
    if _is_repository(repository):
        return False
    if repository.list_names(FILES) or list_backup_ids(repository):  # A prune would take these files for its own.
        raise RepositoryError(
            f"cannot create a repository in {location}, because {FILES}/ or {BACKUPS}/ has other files. Next step: "
            "choose an empty directory or prefix"
        )
    repository.put(LABEL, io.BytesIO(b""))
    return True


def _is_repository(repository: Repository) -> bool:
    """Return whether a location has the label or a manifest. The loss of the label must not prevent a restore."""
    with contextlib.suppress(FileNotFoundError), repository.open(LABEL):
        return True
    return any(map(MANIFEST_NAME.fullmatch, repository.list_names(BACKUPS))) or bool(find_hidden_ids(repository))


def list_backup_ids(repository: Repository) -> list[str]:
    """List the IDs of all backups, including those whose manifests are corrupt."""
    # In a bucket, the listing includes subfolders, which belong to other tools.
    names = [name for name in repository.list_names(BACKUPS) if "/" not in name]
    return [name.removesuffix(".json") for name in names if name.endswith(".json")]


def list_recoverable_ids(repository: Repository) -> list[str]:
    """List the IDs of the backups whose manifests another tool has deleted, but which a versioned bucket still has."""
    names = repository.list_recoverable(BACKUPS)
    return [name.removesuffix(".json") for name in names if MANIFEST_NAME.fullmatch(name)]


def find_hidden_ids(repository: Repository) -> list[str]:
    """List the recoverable backups if the bucket allows it. Only pruning requires that permission."""
    try:
        return list_recoverable_ids(repository)
    except RepositoryError:
        return []


def describe_hidden(backup_ids: Sequence[str]) -> str:
    """Return a message that says how to recover the backups that :func:`find_hidden_ids` has found."""
    return (
        f"another tool has deleted backups that the versioned bucket can still recover: {', '.join(backup_ids)}. "
        "Next step: remove the delete markers of the repository's objects"
    )


def list_backups(repository: Repository) -> BackupListing:
    """List the backups in a repository.

    Raises:
        RepositoryError: The repository cannot be read.
    """
    backups = []
    corrupt = {}
    for backup_id in list_backup_ids(repository):
        try:
            backups.append(_load_manifest(repository, backup_id))
        except FileNotFoundError:
            continue  # The backup was pruned after the listing.
        except ValueError as error:
            corrupt[backup_id] = f"{BACKUPS}/{backup_id}.json is corrupt: {error}"
    return BackupListing(sort_by_age(backups), corrupt)


def _load_manifest(repository: Repository, backup_id: str) -> Manifest:
    with repository.open(f"{BACKUPS}/{backup_id}.json") as file:
        manifest = parse_manifest(file.read())
    if manifest.id != backup_id:
        raise ValueError(f"it is the manifest of backup {manifest.id}")
    return manifest


def read_manifest(repository: Repository, backup_id: str) -> Manifest:
    """Return the manifest of one backup.

    Raises:
        RepositoryError: The backup does not exist, or its manifest is corrupt or cannot be read.
    """
    try:
        return _load_manifest(repository, backup_id)
    except FileNotFoundError:
        raise RepositoryError(
            f"backup {backup_id} not found. Next step: list the backups with admin backup list"
        ) from None
    except ValueError as error:
        raise RepositoryError(
            f"the manifest of backup {backup_id} is corrupt: {error}. Next step: choose another backup from admin "
            "backup list"
        ) from None


async def create_backup(
    open_checkpoints: OpenCheckpoints,
    repository: Repository,
    started_at: datetime,
    on_progress: ProgressCallback,
    *,
    rate: int | None = None,
    verify: bool = True,
    on_notice: Callable[[str], None] = lambda _: None,
) -> Manifest:
    """Upload the files of a deployment that the repository lacks or has damaged, then write the manifest.

    Args:
        open_checkpoints: Takes the checkpoints. It is called again if stored files turn out to be damaged.
        repository: The repository.
        started_at: The current time, in UTC.
        on_progress: Called after each chunk, with its size and the total number of bytes to download.
        rate: The read limit for all shards together, in bytes per second. None means unlimited.
        verify: Whether to read the stored files that the backup reuses, and replace those that are damaged.
        on_notice: Called with a message for the operator.

    Returns:
        The manifest of the new backup.

    Raises:
        RepositoryError: The repository cannot be written, or a file was deleted from it during the backup.
        AdminError: A node aborted the transfer, or an object was damaged in transit.
    """
    with markers.hold_marker(repository, markers.BACKUP, started_at):
        await _wait_for_prune(repository, on_notice)
        # Choose the sequence number before the checkpoints, so that no backup with a lower one started after them.
        listing = await asyncio.to_thread(list_backups, repository)
        backup_ids = [*listing.corrupt, *(backup.id for backup in listing.backups)]
        backup_ids += await asyncio.to_thread(find_hidden_ids, repository)  # If recovered, they must count as older.
        sequence = max(map(parse_sequence, backup_ids), default=0) + 1
        backup_id = f"{started_at:{markers.TIME_FORMAT}}-{sequence}-{secrets.token_hex(4)}"
        stored_hashes = set(await asyncio.to_thread(repository.list_names, FILES))
        split_records = await asyncio.to_thread(repository.list_names, SPLITS)
        uploader = _Uploader(repository, listing.backups, stored_hashes, RateLimiter(rate), on_progress)
        while True:
            async with open_checkpoints() as (cluster, checkpoints):
                shards = await uploader.upload_all(checkpoints)
            manifest = Manifest(backup_id, f"{started_at:%Y-%m-%dT%H:%M:%SZ}", cluster, shards)
            # Verify only now. It can take hours, and a node deletes a checkpoint that is not being read.
            damaged = await uploader.find_damaged(manifest.files) if verify else []
            if not damaged:
                break
            for file in damaged:
                on_notice(f"{FILES}/{file.sha256} is damaged in the repository; copying {file.path} again")
        if not {file.sha256 for file in manifest.files} <= {*await asyncio.to_thread(repository.list_names, FILES)}:
            raise RepositoryError(
                "files were deleted from the repository during the backup. Next step: run the backup again"
            )
        # Do not use a thread, which could write the manifest after a cancellation has removed the marker.
        repository.put(f"{BACKUPS}/{backup_id}.json", io.BytesIO(manifest.to_json()))
        if not any(manifest.seal_ids):
            await asyncio.to_thread(_forget_splits, repository, cluster, split_records)
    return manifest


def _forget_splits(repository: Repository, cluster: str, records: Iterable[str]) -> None:
    """Let a deployment be split again. Pass only records that were listed before it was found to be unsealed."""
    for name in records:
        if name.startswith(f"{cluster}_"):
            with contextlib.suppress(RepositoryError):  # The backup is complete, and the next one tries again.
                repository.delete(f"{SPLITS}/{name}")


async def _wait_for_prune(repository: Repository, on_notice: Callable[[str], None]) -> None:
    """Wait for any running prune, which could delete files that the backup reuses."""
    is_reported = False
    while True:
        found = await asyncio.to_thread(markers.list_markers, repository, datetime.now(UTC))
        if markers.find_running(found, markers.PRUNE) is None:
            return
        if not is_reported:
            on_notice("waiting for another process to finish pruning (up to an hour, if it was killed on another host)")
            is_reported = True
        await _sleep(PRUNE_POLL_INTERVAL_S)


def _find_stored_files(
    source: CheckpointManifest, previous: Iterable[Manifest], stored_hashes: Collection[str]
) -> dict[int, str]:
    """Return the SHA-256 of each file of a checkpoint that the repository already has, by the file's index."""
    known = index_immutable_files(previous, str(source.instance_id))
    hashes = (file.sha256.hex() or known.get((file.path, file.size, file.content_id)) for file in source.files)
    return {index: sha256 for index, sha256 in enumerate(hashes) if sha256 is not None and sha256 in stored_hashes}


@dataclass(frozen=True)
class _Uploader:
    """The copier of checkpoints into a repository. Several uploads may run concurrently."""

    repository: Repository
    previous: Sequence[Manifest]
    stored_hashes: set[str]
    """The files in the repository, except those that are known to be damaged."""
    limiter: RateLimiter
    on_progress: ProgressCallback
    intact_hashes: set[str] = field(default_factory=set)
    """The files that this backup has written or verified."""

    async def upload_all(self, checkpoints: Sequence[CheckpointSource]) -> tuple[ShardBackup, ...]:
        """Store the files of all checkpoints that the repository lacks."""
        reused = [_find_stored_files(source.manifest, self.previous, self.stored_hashes) for source in checkpoints]
        total = sum(
            file.size
            for checkpoint, hashes in zip(checkpoints, reused, strict=True)
            for index, file in enumerate(checkpoint.manifest.files)
            if index not in hashes
        )
        store = partial(self._store, spool_bytes=SPOOL_BYTES // len(checkpoints), total_bytes=total)
        # Download concurrently, because a node deletes a checkpoint that is not being read.
        uploads = [
            asyncio.ensure_future(self._upload(checkpoint, hashes, store))
            for checkpoint, hashes in zip(checkpoints, reused, strict=True)
        ]
        try:
            return tuple(await asyncio.gather(*uploads))
        finally:
            for upload in uploads:
                upload.cancel()
            await asyncio.gather(*uploads, return_exceptions=True)

    async def find_damaged(self, files: Iterable[StoredFile]) -> list[StoredFile]:
        """Verify the files that are not known to be intact. Return the damaged ones, and stop reusing them."""
        damaged = []
        for file in files:
            if file.sha256 in self.intact_hashes or file.sha256 not in self.stored_hashes:
                continue
            if await _check_file(self.repository, file.sha256, self.limiter, lambda _: None):
                self.stored_hashes.remove(file.sha256)
                damaged.append(file)
            else:
                self.intact_hashes.add(file.sha256)
        return damaged

    async def _upload(
        self,
        checkpoint: CheckpointSource,
        reused: Mapping[int, str],
        store: Callable[[CheckpointFile, AsyncIterator[bytes]], Awaitable[str]],
    ) -> ShardBackup:
        """Store the files of a checkpoint, except those whose indexes are in ``reused``."""
        source = checkpoint.manifest
        chunks = checkpoint.read_files([index for index in range(len(source.files)) if index not in reused])
        files = [
            StoredFile(file.path, file.size, reused.get(index) or await store(file, chunks), file.content_id)
            for index, file in enumerate(source.files)
        ]
        return ShardBackup(
            node=source.node,
            instance_id=str(source.instance_id),
            term=source.term,
            index=source.index,
            generation_floor=source.generation_floor,
            version=source.version,
            feature_level=source.feature_level,
            files=tuple(files),
            next_stream_id=source.next_stream_id,
            seal_id=source.seal_id,
            origin=source.origin,
            has_predecessor=source.has_predecessor,
        )

    async def _store(
        self, file: CheckpointFile, chunks: AsyncIterator[bytes], spool_bytes: int, total_bytes: int
    ) -> str:
        """Download one file and store it under its SHA-256, unless an intact copy is there. Return the digest."""
        digest = hashlib.sha256()
        remaining_bytes = file.size
        with SpooledTemporaryFile(spool_bytes) as spool:
            while remaining_bytes:
                chunk = await anext(chunks)
                self.on_progress(len(chunk), total_bytes)
                await self.limiter.throttle(len(chunk))
                remaining_bytes -= len(chunk)
                digest.update(chunk)
                spool.write(chunk)
            if file.sha256 and file.sha256 != digest.digest():
                raise AdminError(f"{file.path} was damaged in transit. Next step: run the backup again")
            name = digest.hexdigest()
            if name not in self.intact_hashes:
                # Add the name first. Shards have identical files, and two writes of one object would collide.
                self.intact_hashes.add(name)
                self.stored_hashes.add(name)
                spool.seek(0)
                await asyncio.to_thread(self.repository.put, f"{FILES}/{name}", spool)
        return name


async def verify_backups(
    backups: Iterable[Manifest], repository: Repository, on_progress: ProgressCallback, rate: int | None = None
) -> list[str]:
    """Read every file of the given backups and verify its checksum.

    Args:
        backups: The backups to verify. A shared file is read only once.
        repository: The repository.
        on_progress: Called after each chunk, with its size and the total number of bytes to read.
        rate: The read limit in bytes per second. None means unlimited.

    Returns:
        A message for each file that is missing, unreadable or corrupt. It names all backups that need the file.
    """
    files: dict[str, StoredFile] = {}
    origins: dict[str, list[str]] = {}
    for backup in backups:
        for number, shard in enumerate(backup.shards):
            origin = f"shard {number} of {backup.id}" if len(backup.shards) > 1 else backup.id
            for file in shard.files:
                files[file.sha256] = file
                origins.setdefault(file.sha256, []).append(origin)
    total = sum(file.size for file in files.values())
    limiter = RateLimiter(rate)
    problems = []
    for sha256, file in files.items():
        if problem := await _check_file(repository, sha256, limiter, lambda count: on_progress(count, total)):
            problems.append(f"{file.path} of {', '.join(origins[sha256])} {problem}")
    return problems


async def _check_file(
    repository: Repository, sha256: str, limiter: RateLimiter, on_progress: Callable[[int], None]
) -> str:
    """Read a stored file. Return what is wrong with it, or an empty string if it is intact."""
    digest = hashlib.sha256()
    try:
        with await asyncio.to_thread(repository.open, f"{FILES}/{sha256}") as content:
            while chunk := await asyncio.to_thread(content.read, CHUNK_BYTES):
                digest.update(chunk)
                on_progress(len(chunk))
                await limiter.throttle(len(chunk))
    except FileNotFoundError:
        return "is missing"
    except RepositoryError as error:
        return f"cannot be read: {error}"
    if digest.hexdigest() != sha256:
        return f"is corrupt: checksum mismatch in {FILES}/{sha256}"
    return ""


def compute_sha256(content: ObjectReader | IO[bytes], on_progress: Callable[[int], None]) -> str:
    """Read ``content`` to its end and return the hexadecimal SHA-256. ``on_progress`` receives each chunk's size."""
    digest = hashlib.sha256()
    while chunk := content.read(CHUNK_BYTES):
        digest.update(chunk)
        on_progress(len(chunk))
    return digest.hexdigest()


def sort_by_age(backups: Iterable[Manifest]) -> list[Manifest]:
    """Sort backups by their sequence numbers, oldest first. The log position orders backups that ran concurrently."""

    def age(backup: Manifest) -> tuple[int, int, int, int, str]:
        # The unsafe recovery of one shard can lower its term and index, but it raises its generation floor.
        floors = sum(shard.generation_floor for shard in backup.shards)
        terms = sum(shard.term for shard in backup.shards)
        return parse_sequence(backup.id), floors, terms, backup.index, backup.id

    return sorted(backups, key=age)


def find_superseding(final: Manifest, backups: Sequence[Manifest]) -> Manifest | None:
    """Return a backup which proves that the deployment of a final backup has since been unsealed or succeeded."""
    history = sort_by_age([final, *(other for other in backups if other.origin == final.origin)])
    for other in reversed(history[history.index(final) :]):
        if other.seal_ids != final.seal_ids:
            return other
    return None


@contextlib.contextmanager
def restore_marker(repository: Repository, now: datetime) -> Iterator[None]:
    """Mark a restore as running, so that no backup is deleted.

    If the repository is not writable, the restore proceeds without a marker.
    """
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(RepositoryError):
            stack.enter_context(markers.hold_marker(repository, markers.RESTORE, now))
        yield
