"""Makes backups, checks them, and does away with old ones."""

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
from durable_streams_client.admin.backup.repository import CHUNK_BYTES, Content, Place, PlaceError
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest

BACKUPS, FILES, RUNNING, TIDY, RESTORE = "backups", "files", "running", "tidy", "restore"
HELD_BYTES = 32 * 1024 * 1024
"""Of a file that arrives; the rest is on this machine's disk until it is stored."""
FORGOTTEN = timedelta(days=1)
"""A backup that began so long ago, and has not ended, does not any more."""
RENEWED_S = FORGOTTEN.total_seconds() / 4
TIDIES = timedelta(hours=1)
"""And so whoever does away with old ones."""
LOOK_S = 5.0
"""How often it is seen whether that one is done."""
_TIME = "%Y%m%dT%H%M%SZ"

_sleep = asyncio.sleep
Moved = Callable[[int, int], None]
"""So many bytes more, of so many."""


class Copy(Protocol):
    """What a node gives (``Admin.copy``)."""

    made: CheckpointManifest

    def pieces(self, wanted: Sequence[int]) -> AsyncIterator[bytes]:
        """Of these files, one after the other; to be called once."""
        ...


class Pace:
    """So many bytes a second, at most."""

    def __init__(self, rate: int | None) -> None:
        """None: as fast as it goes."""
        self._rate = rate
        self._due = 0.0

    async def keep(self, size: int) -> None:
        """Wait after so many bytes more. What was slower for other reasons is not made up for."""
        if self._rate is not None:
            now = asyncio.get_running_loop().time()
            self._due = max(self._due, now) + size / self._rate
            await _sleep(self._due - now)


class Listed(NamedTuple):
    """All backups, the oldest first."""

    backups: list[Manifest]
    damaged: list[str]
    """Of what is known of others nothing can be used; in words."""


def listed(place: Place) -> Listed:
    """Look which there are. Raises PlaceError: the place cannot be read."""
    found = Listed([], [])
    for name in place.names(BACKUPS):
        try:
            with place.open(f"{BACKUPS}/{name}") as file:
                text = file.read()
        except FileNotFoundError:
            continue  # Somebody has done away with it since.
        try:
            found.backups.append(parse(text))
        except ValueError as error:
            found.damaged.append(f"{BACKUPS}/{name} is damaged: {error}")
    return found


def read(place: Place, id_: str) -> Manifest:
    """One of them. Raises PlaceError: it is not there, or damaged."""
    try:
        with place.open(f"{BACKUPS}/{id_}.json") as file:
            return parse(file.read())
    except FileNotFoundError:
        raise PlaceError(f"there is no backup {id_}. Next step: see which there are with admin backup list") from None
    except ValueError as error:
        raise PlaceError(f"what is known of backup {id_} cannot be used: {error}") from None


@contextlib.asynccontextmanager
async def running(place: Place, began: datetime, waits: Callable[[], None] | None = None) -> AsyncIterator[None]:
    """For as long as a backup is made; before anything is asked of a node, which does not wait for long.

    Whoever does away with old ones is waited for: what this one counts on might go. ``waits`` is called once then.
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
    """A large one takes days, and is not forgotten; what cannot be written now is tried again."""
    while True:
        await asyncio.sleep(RENEWED_S)
        with contextlib.suppress(PlaceError):
            marks.append(f"{RUNNING}/{_mark(datetime.now(UTC), BACKUPS)}")
            await asyncio.to_thread(place.put, marks[-1], io.BytesIO(b""))


async def take(copy: Copy, place: Place, began: datetime, moved: Moved, rate: int | None = None) -> Manifest:
    """Store what is not there yet of a copy, while this is ``running``.

    Args:
        copy: Of a node's data directory.
        place: Where backups are.
        began: Before the copy was asked for.
        moved: Is told how far it is.
        rate: Bytes a second, at most; None: as fast as it goes.

    Raises:
        PlaceError: it cannot be stored.
        AdminError: the node has ended it.
    """
    made = copy.made
    # Several clusters share a place, and their schedules: idle ones have the same index, too.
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
        raise PlaceError("what was stored is gone: somebody did away with it. Next step: make the backup again")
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
    """Take in one file, and store it by its SHA-256, unless it is there."""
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
    """Read every file of these backups; what is wrong with it, in words. Raises PlaceError."""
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
            wrong.append(f"{file.path} of {id_} is damaged: {FILES}/{file.sha256} has another content")
    return wrong


def digest_of(content: "Content | IO[bytes]", moved: Callable[[int], None]) -> str:
    """The SHA-256 of all that is left in it."""
    digest = hashlib.sha256()
    while piece := content.read(CHUNK_BYTES):
        digest.update(piece)
        moved(len(piece))
    return digest.hexdigest()


def tidy(place: Place, keep: int, now: datetime, cluster: str) -> list[str]:
    """Do away with all but the newest backups of a cluster, and with files that no backup has.

    Whoever makes a backup counts on files that are there. So each marks that it is at work, and then looks for the
    other: one of them sees it, whatever the order. Who makes one waits; who tidies leaves the files for the next time.

    Returns:
        The ids of those that are gone.
    """
    mark = f"{RUNNING}/{_mark(now, TIDY)}"
    place.put(mark, io.BytesIO(b""))
    try:
        marks = place.names(RUNNING)
        if _running(marks, RESTORE, now, FORGOTTEN):
            return []  # It may be one of them.
        gone = by_age(each for each in listed(place).backups if each.cluster == cluster)[:-keep]
        for each in gone:
            place.delete(f"{BACKUPS}/{each.id}.json")
        is_free = not _running(marks, BACKUPS, now, FORGOTTEN)
        for left in marks:
            if not _running([left], "", now, FORGOTTEN):  # Of one that was killed.
                place.delete(f"{RUNNING}/{left}")
        backups, damaged = listed(place)
        if is_free and not damaged:  # Of one that cannot be read, any file may be.
            needed = {file.sha256 for each in backups for file in each.files}
            for name in place.names(FILES):
                if name not in needed:
                    place.delete(f"{FILES}/{name}")
    finally:
        place.delete(mark)
    return [each.id for each in gone]


def by_age(backups: Iterable[Manifest]) -> list[Manifest]:
    """Those of one cluster, the oldest first: as far as its log had come, for clocks may be wrong."""
    return sorted(backups, key=lambda each: (each.term, each.index, each.id))


@contextlib.contextmanager
def restoring(place: Place, now: datetime) -> Iterator[None]:
    """For as long as one is restored, a day at most: nothing is done away with, where this may say so."""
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
    """Whether somebody does this now."""
    for each in marks:
        began, _, rest = each.partition("-")
        with contextlib.suppress(ValueError):
            if rest.startswith(what) and now - datetime.strptime(began, _TIME).replace(tzinfo=UTC) < forgotten:
                return True
    return False
