"""Creation, listing, verification and pruning of backups.

Concurrent operations on one repository coordinate through marker files in ``running/``: see :func:`tidy`.
"""

import asyncio
import contextlib
import hashlib
import io
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from tempfile import SpooledTemporaryFile
from typing import IO, NamedTuple, Protocol

from durable_streams_client.admin.backup.manifest import Manifest, StoredFile, known, parse
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Content, Place
from durable_streams_client.errors import PlaceError
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest

BACKUPS, FILES, RUNNING, TIDY, RESTORE = "backups", "files", "running", "tidy", "restore"
HELD_BYTES = 32 * 1024 * 1024
"""The amount of an incoming file that is buffered in memory. A larger file is spooled to a temporary file."""
FORGOTTEN = timedelta(days=1)
"""The age at which a backup or restore marker is considered abandoned."""
RENEWED_S = FORGOTTEN.total_seconds() / 4
TIDIES = timedelta(hours=1)
"""The age at which a prune marker is considered abandoned."""
LOOK_S = 5.0
"""The interval between checks for the end of a running prune."""
_TIME = "%Y%m%dT%H%M%SZ"

_sleep = asyncio.sleep
Moved = Callable[[int, int], None]
"""A progress callback. It receives the number of bytes since the last call and the total number of bytes."""


class Copy(Protocol):
    """The source of a backup, as returned by ``Admin.copy``."""

    made: CheckpointManifest

    def pieces(self, wanted: Sequence[int]) -> AsyncIterator[bytes]:
        """Yield the contents of the given files in chunks, in order. Call this at most once."""
        ...


class Pace:
    """A limiter of throughput in bytes per second."""

    def __init__(self, rate: int | None) -> None:
        """Create a limiter for ``rate`` bytes per second. None means unlimited."""
        self._rate = rate
        self._due = 0.0

    async def keep(self, size: int) -> None:
        """Sleep long enough to account for ``size`` more bytes. Idle time does not build up burst credit."""
        if self._rate is not None:
            now = asyncio.get_running_loop().time()
            self._due = max(self._due, now) + size / self._rate
            await _sleep(self._due - now)


class Listed(NamedTuple):
    """The contents of a repository: its backups in ID order (oldest first), and its corrupt manifests."""

    backups: list[Manifest]
    damaged: list[str]
    """An error message for each manifest that cannot be parsed."""


def listed(place: Place) -> Listed:
    """List the backups in a repository.

    Raises:
        PlaceError: The repository cannot be read.
    """
    found = Listed([], [])
    for name in place.names(BACKUPS):
        try:
            with place.open(f"{BACKUPS}/{name}") as file:
                text = file.read()
        except FileNotFoundError:
            continue  # The backup was pruned after the listing.
        try:
            found.backups.append(parse(text))
        except ValueError as error:
            found.damaged.append(f"{BACKUPS}/{name} is corrupt: {error}")
    return found


def read(place: Place, id_: str) -> Manifest:
    """Return the manifest of one backup.

    Raises:
        PlaceError: The backup does not exist, or its manifest is corrupt or cannot be read.
    """
    try:
        with place.open(f"{BACKUPS}/{id_}.json") as file:
            return parse(file.read())
    except FileNotFoundError:
        raise PlaceError(f"backup {id_} not found. Next step: list the backups with admin backup list") from None
    except ValueError as error:
        raise PlaceError(f"the manifest of backup {id_} is corrupt: {error}") from None


@contextlib.asynccontextmanager
async def running(place: Place, began: datetime, waits: Callable[[], None] | None = None) -> AsyncIterator[None]:
    """Mark a backup as running, and wait for any running prune, which could delete files that the backup reuses.

    Enter this context before requesting the checkpoint, because a node keeps an unread checkpoint only briefly.

    Args:
        place: The repository.
        began: The start time of the backup, in UTC.
        waits: Called once if the backup has to wait for a prune.

    Raises:
        PlaceError: The repository cannot be read or written.
    """
    marks = [f"{RUNNING}/{_mark(began, BACKUPS)}"]
    await asyncio.to_thread(place.put, marks[0], io.BytesIO(b""))
    renewing = asyncio.ensure_future(_renew(place, marks))
    try:
        while _running(await asyncio.to_thread(place.names, RUNNING), TIDY, datetime.now(UTC), TIDIES):
            if waits is not None:
                waits()
                waits = None
            await _sleep(LOOK_S)
        yield
    finally:
        renewing.cancel()
        await asyncio.wait({renewing})
        for mark in marks:
            await asyncio.to_thread(place.delete, mark)


async def _renew(place: Place, marks: list[str]) -> None:
    """Write a fresh marker periodically, because a large backup can take days. A failed write is retried next time."""
    while True:
        await asyncio.sleep(RENEWED_S)
        with contextlib.suppress(PlaceError):
            marks.append(f"{RUNNING}/{_mark(datetime.now(UTC), BACKUPS)}")
            await asyncio.to_thread(place.put, marks[-1], io.BytesIO(b""))


async def take(copy: Copy, place: Place, began: datetime, moved: Moved, rate: int | None = None) -> Manifest:
    """Upload the files of a checkpoint that the repository lacks, then write the manifest.

    Call this inside :func:`running`.

    Args:
        copy: The checkpoint of a node's data directory.
        place: The repository.
        began: The start time of the backup in UTC, taken before the checkpoint was requested.
        moved: Called after each chunk, with its size and the total number of bytes to download.
        rate: The download limit in bytes per second. None means unlimited.

    Returns:
        The manifest of the new backup.

    Raises:
        PlaceError: The repository cannot be written, or a file was deleted from it during the backup.
        AdminError: The node aborted the transfer.
    """
    made = copy.made
    # Include the cluster ID: clusters can share a repository and a schedule, and idle ones have the same index too.
    id_ = f"{began:{_TIME}}-{made.index}-{made.cluster.removeprefix('c-')[:8]}"
    before = (await asyncio.to_thread(listed, place)).backups
    there = set(await asyncio.to_thread(place.names, FILES))
    stored = {key: sha256 for key, sha256 in known(before, str(made.instance_id)).items() if sha256 in there}
    hashes = [stored.get((each.path, each.size, each.content_id)) if each.content_id else None for each in made.files]
    wanted = [number for number, sha256 in enumerate(hashes) if sha256 is None]
    total = sum(made.files[number].size for number in wanted)
    pieces = _paced(copy.pieces(wanted), rate, lambda count: moved(count, total))
    for number in wanted:
        hashes[number] = await _store(made.files[number], pieces, place, there)
    if not {sha256 for sha256 in hashes if sha256} <= {*await asyncio.to_thread(place.names, FILES)}:
        raise PlaceError("files were deleted from the repository during the backup. Next step: run the backup again")
    files = tuple(
        StoredFile(each.path, each.size, sha256 or "", each.content_id)
        for each, sha256 in zip(made.files, hashes, strict=True)
    )
    manifest = Manifest(
        id=id_,
        taken_at=f"{began:%Y-%m-%dT%H:%M:%SZ}",
        cluster=made.cluster,
        node=made.node,
        incarnation=str(made.instance_id),
        term=made.term,
        index=made.index,
        version=made.version,
        feature_level=made.feature_level,
        files=files,
    )
    await asyncio.to_thread(place.put, f"{BACKUPS}/{id_}.json", io.BytesIO(manifest.to_json()))
    return manifest


async def _paced(pieces: AsyncIterator[bytes], rate: int | None, moved: Callable[[int], None]) -> AsyncIterator[bytes]:
    pace = Pace(rate)
    async for piece in pieces:
        moved(len(piece))
        await pace.keep(len(piece))
        yield piece


async def _store(file: CheckpointFile, pieces: AsyncIterator[bytes], place: Place, there: set[str]) -> str:
    """Download one file and store it under its SHA-256, unless it is already stored. Return the digest."""
    digest, left = hashlib.sha256(), file.size
    with SpooledTemporaryFile(HELD_BYTES) as held:
        while left:
            piece = await anext(pieces)
            left -= len(piece)
            digest.update(piece)
            held.write(piece)
        name = digest.hexdigest()
        if name not in there:
            held.seek(0)
            await asyncio.to_thread(place.put, f"{FILES}/{name}", held)
            there.add(name)
    return name


def check(backups: Iterable[Manifest], place: Place, moved: Moved) -> list[str]:
    """Read every file of the given backups and verify its checksum.

    Args:
        backups: The backups to verify. A shared file is read only once.
        place: The repository.
        moved: Called after each chunk, with its size and the total number of bytes to read.

    Returns:
        A message for each file that is missing, unreadable or corrupt.
    """
    files = {file.sha256: (file, each.id) for each in backups for file in each.files}
    total, wrong = sum(file.size for file, _ in files.values()), []
    for file, id_ in files.values():
        try:
            with place.open(f"{FILES}/{file.sha256}") as content:
                found = digest_of(content, lambda count: moved(count, total))
        except FileNotFoundError:
            wrong.append(f"{file.path} of {id_} is missing")
            continue
        except PlaceError as error:
            wrong.append(f"{file.path} of {id_} cannot be read: {error}")
            continue
        if found != file.sha256:
            wrong.append(f"{file.path} of {id_} is corrupt: checksum mismatch in {FILES}/{file.sha256}")
    return wrong


def digest_of(content: "Content | IO[bytes]", moved: Callable[[int], None]) -> str:
    """Read ``content`` to its end and return the hexadecimal SHA-256. ``moved`` receives each chunk's size."""
    digest = hashlib.sha256()
    while piece := content.read(CHUNK_BYTES):
        digest.update(piece)
        moved(len(piece))
    return digest.hexdigest()


def tidy(place: Place, keep: int, now: datetime, cluster: str) -> list[str]:
    """Delete all but the newest backups of a cluster, and the files that no backup references.

    A running backup relies on files that are already stored. Both operations therefore write their own marker first and
    then look for the other's, so at least one of them sees the other in any interleaving. A backup then waits, and a
    prune leaves the files for its next run. During a restore, nothing is deleted.

    Args:
        place: The repository.
        keep: The number of backups to keep, at least 1.
        now: The current time, in UTC.
        cluster: The cluster ID. Backups of other clusters are kept.

    Returns:
        The IDs of the deleted backups.

    Raises:
        PlaceError: The repository cannot be read or written.
    """
    mark = f"{RUNNING}/{_mark(now, TIDY)}"
    place.put(mark, io.BytesIO(b""))
    try:
        marks = place.names(RUNNING)
        if _running(marks, RESTORE, now, FORGOTTEN):
            return []  # The restore may be reading one of the old backups.
        gone = by_age(each for each in listed(place).backups if each.cluster == cluster)[:-keep]
        for each in gone:
            place.delete(f"{BACKUPS}/{each.id}.json")
        is_free = not _running(marks, BACKUPS, now, FORGOTTEN)
        for left in marks:
            if not _running([left], "", now, FORGOTTEN):  # Abandoned by a process that was killed.
                place.delete(f"{RUNNING}/{left}")
        backups, damaged = listed(place)
        if is_free and not damaged:  # A corrupt manifest could reference any file.
            needed = {file.sha256 for each in backups for file in each.files}
            for name in place.names(FILES):
                if name not in needed:
                    place.delete(f"{FILES}/{name}")
    finally:
        place.delete(mark)
    return [each.id for each in gone]


def by_age(backups: Iterable[Manifest]) -> list[Manifest]:
    """Sort the backups of one cluster, oldest first. Use the log position, because clocks may be wrong."""
    return sorted(backups, key=lambda each: (each.term, each.index, each.id))


@contextlib.contextmanager
def restoring(place: Place, now: datetime) -> Iterator[None]:
    """Mark a restore as running, which blocks pruning for up to a day.

    If the repository is not writable, the restore proceeds without a marker.
    """
    mark = f"{RUNNING}/{_mark(now, RESTORE)}"
    try:
        place.put(mark, io.BytesIO(b""))
    except PlaceError:
        yield
        return
    try:
        yield
    finally:
        with contextlib.suppress(PlaceError):
            place.delete(mark)


def _mark(now: datetime, what: str) -> str:
    return f"{now:{_TIME}}-{what}-{secrets.token_hex(4)}"


def _running(marks: Iterable[str], what: str, now: datetime, forgotten: timedelta) -> bool:
    """Return whether any marker of the given operation is younger than ``forgotten``."""
    for each in marks:
        began, _, rest = each.partition("-")
        with contextlib.suppress(ValueError):
            if rest.startswith(what) and now - datetime.strptime(began, _TIME).replace(tzinfo=UTC) < forgotten:
                return True
    return False
