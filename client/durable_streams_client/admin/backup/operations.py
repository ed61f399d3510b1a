"""Creation, listing, verification and pruning of backups.

Concurrent operations on one repository coordinate through marker files in ``running/``: see :func:`prune`.
"""

import asyncio
import contextlib
import hashlib
import io
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from tempfile import SpooledTemporaryFile
from typing import IO, NamedTuple, Protocol

from durable_streams_client.admin.backup.manifest import (
    Manifest,
    ShardBackup,
    StoredFile,
    index_immutable_files,
    parse_manifest,
)
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, ObjectReader, Repository
from durable_streams_client.errors import AdminError, RepositoryError
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest

BACKUPS, FILES, RUNNING, PRUNE, RESTORE = "backups", "files", "running", "prune", "restore"
SPOOL_BYTES = 32 * 1024 * 1024
"""The memory that buffers incoming files, shared among the shards. A larger file is spooled to a temporary file."""
MARKER_TTL = timedelta(days=1)
"""The age at which a backup or restore marker is considered abandoned."""
MARKER_RENEWAL_INTERVAL_S = MARKER_TTL.total_seconds() / 4
PRUNE_MARKER_TTL = timedelta(hours=1)
"""The age at which a prune marker is considered abandoned."""
PRUNE_POLL_INTERVAL_S = 5.0
"""The interval between checks for the end of a running prune."""
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"

_sleep = asyncio.sleep
ProgressCallback = Callable[[int, int], None]
"""A progress callback. It receives the number of bytes since the last call and the total number of bytes."""


class CheckpointSource(Protocol):
    """The checkpoint of one shard, as returned by ``Admin.checkpoints``."""

    manifest: CheckpointManifest

    def read_files(self, file_indexes: Sequence[int]) -> AsyncIterator[bytes]:
        """Yield the contents of the given files in chunks, in order. Call this at most once."""
        ...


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
    """The contents of a repository: its backups in ID order (oldest first), and its corrupt manifests."""

    backups: list[Manifest]
    corrupt: list[str]
    """An error message for each manifest that cannot be parsed."""


def list_backups(repository: Repository) -> BackupListing:
    """List the backups in a repository.

    Raises:
        RepositoryError: The repository cannot be read.
    """
    listing = BackupListing([], [])
    for name in repository.list_names(BACKUPS):
        try:
            with repository.open(f"{BACKUPS}/{name}") as file:
                text = file.read()
        except FileNotFoundError:
            continue  # The backup was pruned after the listing.
        try:
            listing.backups.append(parse_manifest(text))
        except ValueError as error:
            listing.corrupt.append(f"{BACKUPS}/{name} is corrupt: {error}")
    return listing


def read_manifest(repository: Repository, backup_id: str) -> Manifest:
    """Return the manifest of one backup.

    Raises:
        RepositoryError: The backup does not exist, or its manifest is corrupt or cannot be read.
    """
    try:
        with repository.open(f"{BACKUPS}/{backup_id}.json") as file:
            return parse_manifest(file.read())
    except FileNotFoundError:
        raise RepositoryError(
            f"backup {backup_id} not found. Next step: list the backups with admin backup list"
        ) from None
    except ValueError as error:
        raise RepositoryError(f"the manifest of backup {backup_id} is corrupt: {error}") from None


@contextlib.asynccontextmanager
async def backup_marker(
    repository: Repository, started_at: datetime, on_wait: Callable[[], None] | None = None
) -> AsyncIterator[None]:
    """Mark a backup as running, and wait for any running prune, which could delete files that the backup reuses.

    Enter this context before requesting the checkpoint, because a node keeps an unread checkpoint only briefly.

    Args:
        repository: The repository.
        started_at: The start time of the backup, in UTC.
        on_wait: Called once if the backup has to wait for a prune.

    Raises:
        RepositoryError: The repository cannot be read or written.
    """
    markers = [f"{RUNNING}/{_marker_name(started_at, BACKUPS)}"]
    await asyncio.to_thread(repository.put, markers[0], io.BytesIO(b""))
    renewer = asyncio.ensure_future(_renew_marker(repository, markers))
    try:
        while _has_live_marker(
            await asyncio.to_thread(repository.list_names, RUNNING), PRUNE, datetime.now(UTC), PRUNE_MARKER_TTL
        ):
            if on_wait is not None:
                on_wait()
                on_wait = None
            await _sleep(PRUNE_POLL_INTERVAL_S)
        yield
    finally:
        renewer.cancel()
        await asyncio.wait({renewer})
        for marker in markers:
            await asyncio.to_thread(repository.delete, marker)


async def _renew_marker(repository: Repository, markers: list[str]) -> None:
    """Write a fresh marker periodically, because a large backup can take days. A failed write is retried next time."""
    while True:
        await asyncio.sleep(MARKER_RENEWAL_INTERVAL_S)
        with contextlib.suppress(RepositoryError):
            markers.append(f"{RUNNING}/{_marker_name(datetime.now(UTC), BACKUPS)}")
            await asyncio.to_thread(repository.put, markers[-1], io.BytesIO(b""))


async def create_backup(
    cluster: str,
    checkpoints: Sequence[CheckpointSource],
    repository: Repository,
    started_at: datetime,
    on_progress: ProgressCallback,
    rate: int | None = None,
) -> Manifest:
    """Upload the files of a cluster's checkpoints that the repository lacks, then write the manifest.

    Call this inside :func:`backup_marker`.

    Args:
        cluster: The cluster ID or, with several shards, the deployment ID.
        checkpoints: The checkpoint of each shard, in the order of their numbers.
        repository: The repository.
        started_at: The start time of the backup in UTC, taken before the checkpoints were requested.
        on_progress: Called after each chunk, with its size and the total number of bytes to download.
        rate: The download limit for all shards together, in bytes per second. None means unlimited.

    Returns:
        The manifest of the new backup.

    Raises:
        RepositoryError: The repository cannot be written, or a file was deleted from it during the backup.
        AdminError: A node aborted the transfer, or an object was damaged in transit.
    """
    previous = (await asyncio.to_thread(list_backups, repository)).backups
    stored_hashes = set(await asyncio.to_thread(repository.list_names, FILES))
    reused = [_find_stored_files(checkpoint.manifest, previous, stored_hashes) for checkpoint in checkpoints]
    total = sum(
        file.size
        for checkpoint, hashes in zip(checkpoints, reused, strict=True)
        for index, file in enumerate(checkpoint.manifest.files)
        if index not in hashes
    )
    uploader = _Uploader(
        repository,
        stored_hashes,
        RateLimiter(rate),
        SPOOL_BYTES // len(checkpoints),
        lambda count: on_progress(count, total),
    )
    # Download concurrently, because a node deletes a checkpoint that is not being read.
    uploads = [asyncio.ensure_future(upload) for upload in map(uploader.upload, checkpoints, reused)]
    try:
        shards = tuple(await asyncio.gather(*uploads))
    finally:
        for upload in uploads:
            upload.cancel()
        await asyncio.gather(*uploads, return_exceptions=True)
    # The cluster ID keeps the backup ID unique. Two clusters that share a repository can start a backup in the same
    # second, and can be at the same log index if both are idle.
    index = sum(shard.index for shard in shards)
    backup_id = f"{started_at:{_TIME_FORMAT}}-{index}-{cluster.removeprefix('c-')[:8]}"
    manifest = Manifest(backup_id, f"{started_at:%Y-%m-%dT%H:%M:%SZ}", cluster, shards)
    if not {file.sha256 for file in manifest.files} <= {*await asyncio.to_thread(repository.list_names, FILES)}:
        raise RepositoryError(
            "files were deleted from the repository during the backup. Next step: run the backup again"
        )
    await asyncio.to_thread(repository.put, f"{BACKUPS}/{backup_id}.json", io.BytesIO(manifest.to_json()))
    return manifest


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
    stored_hashes: set[str]
    limiter: RateLimiter
    spool_bytes: int
    on_progress: Callable[[int], None]

    async def upload(self, checkpoint: CheckpointSource, reused: Mapping[int, str]) -> ShardBackup:
        """Store the files of a checkpoint, except those whose indexes are in ``reused``."""
        source = checkpoint.manifest
        chunks = checkpoint.read_files([index for index in range(len(source.files)) if index not in reused])
        files = [
            StoredFile(file.path, file.size, reused.get(index) or await self._store(file, chunks), file.content_id)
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
            is_sealed=source.is_sealed,
            origin=source.origin,
        )

    async def _store(self, file: CheckpointFile, chunks: AsyncIterator[bytes]) -> str:
        """Download one file and store it under its SHA-256, unless it is already stored. Return the digest."""
        digest, remaining_bytes = hashlib.sha256(), file.size
        with SpooledTemporaryFile(self.spool_bytes) as spool:
            while remaining_bytes:
                chunk = await anext(chunks)
                self.on_progress(len(chunk))
                await self.limiter.throttle(len(chunk))
                remaining_bytes -= len(chunk)
                digest.update(chunk)
                spool.write(chunk)
            if file.sha256 and file.sha256 != digest.digest():
                raise AdminError(f"{file.path} was damaged in transit. Next step: run the backup again")
            name = digest.hexdigest()
            if name not in self.stored_hashes:
                # Add the name first. Shards have identical files, and two writes of one object would collide.
                self.stored_hashes.add(name)
                spool.seek(0)
                await asyncio.to_thread(self.repository.put, f"{FILES}/{name}", spool)
        return name


def verify_backups(backups: Iterable[Manifest], repository: Repository, on_progress: ProgressCallback) -> list[str]:
    """Read every file of the given backups and verify its checksum.

    Args:
        backups: The backups to verify. A shared file is read only once.
        repository: The repository.
        on_progress: Called after each chunk, with its size and the total number of bytes to read.

    Returns:
        A message for each file that is missing, unreadable or corrupt.
    """
    files = {
        file.sha256: (file, f"shard {number} of {backup.id}" if len(backup.shards) > 1 else backup.id)
        for backup in backups
        for number, shard in enumerate(backup.shards)
        for file in shard.files
    }
    total, problems = sum(file.size for file, _ in files.values()), []
    for file, origin in files.values():
        try:
            with repository.open(f"{FILES}/{file.sha256}") as content:
                digest = compute_sha256(content, lambda count: on_progress(count, total))
        except FileNotFoundError:
            problems.append(f"{file.path} of {origin} is missing")
            continue
        except RepositoryError as error:
            problems.append(f"{file.path} of {origin} cannot be read: {error}")
            continue
        if digest != file.sha256:
            problems.append(f"{file.path} of {origin} is corrupt: checksum mismatch in {FILES}/{file.sha256}")
    return problems


def compute_sha256(content: "ObjectReader | IO[bytes]", on_progress: Callable[[int], None]) -> str:
    """Read ``content`` to its end and return the hexadecimal SHA-256. ``on_progress`` receives each chunk's size."""
    digest = hashlib.sha256()
    while chunk := content.read(CHUNK_BYTES):
        digest.update(chunk)
        on_progress(len(chunk))
    return digest.hexdigest()


def prune(repository: Repository, keep: int, now: datetime, cluster: str) -> list[str]:
    """Delete all but the newest backups of a cluster, and the files that no backup references.

    A running backup relies on files that are already stored. Both operations therefore write their own marker first and
    then look for the other's, so at least one of them sees the other in any interleaving. A backup then waits, and a
    prune leaves the files for its next run. During a restore, nothing is deleted.

    Args:
        repository: The repository.
        keep: The number of backups to keep, at least 1.
        now: The current time, in UTC.
        cluster: The cluster ID. Backups of other clusters are kept.

    Returns:
        The IDs of the deleted backups.

    Raises:
        RepositoryError: The repository cannot be read or written.
    """
    marker = f"{RUNNING}/{_marker_name(now, PRUNE)}"
    repository.put(marker, io.BytesIO(b""))
    try:
        markers = repository.list_names(RUNNING)
        if _has_live_marker(markers, RESTORE, now, MARKER_TTL):
            return []  # The restore may be reading one of the old backups.
        cluster_backups = [backup for backup in list_backups(repository).backups if backup.cluster == cluster]
        expired = sort_by_age(cluster_backups)[:-keep]
        for backup in expired:
            repository.delete(f"{BACKUPS}/{backup.id}.json")
        can_delete_files = not _has_live_marker(markers, BACKUPS, now, MARKER_TTL)
        for other_marker in markers:
            if not _has_live_marker([other_marker], "", now, MARKER_TTL):  # Abandoned by a process that was killed.
                repository.delete(f"{RUNNING}/{other_marker}")
        backups, corrupt = list_backups(repository)
        if can_delete_files and not corrupt:  # A corrupt manifest could reference any file.
            referenced = {file.sha256 for backup in backups for file in backup.files}
            for name in repository.list_names(FILES):
                if name not in referenced:
                    repository.delete(f"{FILES}/{name}")
    finally:
        repository.delete(marker)
    return [backup.id for backup in expired]


def sort_by_age(backups: Iterable[Manifest]) -> list[Manifest]:
    """Sort the backups of one cluster, oldest first. Use the log position, because clocks may be wrong."""

    def position(backup: Manifest) -> tuple[int, int, int, str]:
        # The unsafe recovery of one shard can lower its term and index, but it raises its generation floor.
        floors = sum(shard.generation_floor for shard in backup.shards)
        return floors, sum(shard.term for shard in backup.shards), backup.index, backup.id

    return sorted(backups, key=position)


def find_superseding(final: Manifest, backups: Sequence[Manifest]) -> Manifest | None:
    """Return a backup which proves that the deployment of a final backup has since been unsealed or succeeded."""
    history = sort_by_age([final, *(other for other in backups if other.cluster == final.cluster)])
    unsealed = [other for other in history[history.index(final) :] if not other.is_final]
    # The logs of different deployments are not comparable, so this relies on the times in the IDs.
    relatives = [other for other in backups if other.origin == final.origin and other.cluster != final.cluster]
    return max(
        [*unsealed, *(other for other in relatives if other.id > final.id)], key=lambda other: other.id, default=None
    )


@contextlib.contextmanager
def restore_marker(repository: Repository, now: datetime) -> Iterator[None]:
    """Mark a restore as running, which blocks pruning for up to a day.

    If the repository is not writable, the restore proceeds without a marker.
    """
    marker = f"{RUNNING}/{_marker_name(now, RESTORE)}"
    try:
        repository.put(marker, io.BytesIO(b""))
    except RepositoryError:
        yield
        return
    try:
        yield
    finally:
        with contextlib.suppress(RepositoryError):
            repository.delete(marker)


def _marker_name(now: datetime, operation: str) -> str:
    return f"{now:{_TIME_FORMAT}}-{operation}-{secrets.token_hex(4)}"


def _has_live_marker(markers: Iterable[str], operation: str, now: datetime, ttl: timedelta) -> bool:
    """Return whether any marker of the given operation is younger than ``ttl``."""
    for marker in markers:
        timestamp, _, rest = marker.partition("-")
        with contextlib.suppress(ValueError):
            if (
                rest.startswith(operation)
                and now - datetime.strptime(timestamp, _TIME_FORMAT).replace(tzinfo=UTC) < ttl
            ):
                return True
    return False
