"""The use of the objects in a backup repository by a restore, and by the repair of a bucket.

See docs/design/cold-tier.md#snapshots-and-backups.
"""

import asyncio
import contextlib
import hashlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_client.admin.backup.operations import FILES
from durable_streams_client.admin.backup.repository import Repository
from durable_streams_client.errors import RepositoryError
from durable_streams_cluster.admin.offline import is_object_intact
from durable_streams_cluster.cold_tier.ownership import MARKER_NUMBER
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.common.threads import BlockingRunner
from durable_streams_cluster.storage.bucket import Bucket, BucketRefused, decrypt_block
from durable_streams_cluster.storage.split import scan_streams
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import offloading, read
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.objects import ColdExtent, ObjectRow

CONCURRENT_TRANSFERS = 4
"""The number of objects in flight. Each is held in memory, and has up to 32 MiB."""


class AmbiguousStoreError(ConfigError):
    """The AWS settings reach the repository, and nothing shows that the cluster's bucket is on the same store."""

    def __init__(self, url: str) -> None:
        super().__init__(
            f"{url} has none of the cluster's objects, so the AWS settings may name the repository's store instead of "
            "the bucket's. Next step: set AWS_* as on the nodes, and BACKUP_AWS_ENDPOINT_URL and other BACKUP_AWS_* "
            "variables for the repository. If both are on one store, confirm that by setting BACKUP_AWS_REGION to the "
            "repository's region"
        )


class TargetBucket(NamedTuple):
    """The bucket of the restored cluster, and the options for restoring its objects."""

    url: str
    bucket: Bucket
    verifies_content: bool = True
    """Whether to download the objects that the bucket lists. Otherwise they are assumed to be intact."""
    dispensable: Collection[str] = ()
    """The names of the objects whose loss the operator accepts."""
    shares_repository_settings: bool = False
    """Whether one set of AWS settings serves the bucket and the repository, so that it may name the wrong store."""


class LostObject(NamedTuple):
    """An object that has no intact copy."""

    name: str
    streams: list[str]
    """The paths of the shard's streams that have unreadable data as a result."""


class RestoredObjects(NamedTuple):
    """The result of restoring the objects of one shard."""

    rows: list[ObjectRow]
    """The new rows of the objects that are not read in place."""
    lost: list[LostObject]


class RepairResult(NamedTuple):
    """The paths of the objects that were missing from a bucket or damaged."""

    repaired: list[str]
    lost: list[str]
    """The objects of which the repository has no intact copy either."""


def marker_path(old_prefix: str, restore_id: str) -> str:
    """Return the path of the empty object that makes the owner of ``old_prefix`` stop deleting there.

    The owner has no row for it, so its sweep takes it for the heartbeat of a copy (see ``cold_tier.ownership``).
    """
    return f"{old_prefix}/{MARKER_NUMBER}-{restore_id}"


async def list_prefixes(bucket: Bucket, rows: Iterable[ObjectRow]) -> set[str]:
    """Return the paths of all files under the prefixes of the rows."""
    paths: set[str] = set()
    for prefix in {row.prefix for row in rows}:
        paths.update(await bucket.list_paths(prefix))
    return paths


@dataclass
class ObjectRestorer:
    """The provider of the objects of restored shards. It uploads only those that the bucket does not have intact."""

    repository: Repository
    target: TargetBucket
    open_bucket: Callable[[str], Bucket]
    _verified: set[str] = field(default_factory=set)
    """The paths that were found intact. The shards that are split from one parent have the same objects."""

    async def restore(
        self, view: StreamReader, prefix: str, unsafe_prefixes: Collection[str], on_progress: Callable[[int], None]
    ) -> RestoredObjects:
        """Make the live objects of a store readable, either in place or under the new ``prefix``.

        No object under ``unsafe_prefixes`` is read in place.

        Raises:
            ConfigError: The bucket may be on the wrong store.
            RepositoryError: The repository cannot be read.
            Unavailable: The bucket cannot be used.
        """
        rows = [row for row in view.object_rows(0) if row.is_live]
        await self._check_store(view.bucket_state().claim.url, rows)
        listed = await list_prefixes(self.target.bucket, (row for row in rows if row.prefix not in unsafe_prefixes))
        uploaded = set(await self.target.bucket.list_paths(prefix))
        new_rows: list[ObjectRow] = []
        lost_extents: dict[str, list[ColdExtent]] = {}

        async def restore_object(row: ObjectRow) -> None:
            new_row = replace(row, prefix=prefix)
            if new_row.path in uploaded and await is_object_intact(self.target.bucket, new_row):
                new_rows.append(new_row)
            elif row.prefix == prefix or row.path not in listed or not await self._is_usable(row):
                copies = await self._read_copies(view, row)
                if _matches(row, copies[-1]):
                    await _upload(self.target.bucket, new_row, copies[-1])
                else:
                    lost_extents[row.name] = await self._salvage(view, new_row, copies)
                new_rows.append(new_row)
            on_progress(row.size)

        await _for_each(rows, restore_object)
        return RestoredObjects(new_rows, _find_affected_streams(view, lost_extents))

    async def _check_store(self, old_url: str, rows: Sequence[ObjectRow]) -> None:
        """Refuse AWS settings that also serve the repository, unless they lead to files of the old cluster."""
        if not self.target.shares_repository_settings or not rows:
            return
        if await list_prefixes(self.target.bucket, rows):
            return
        if old_url.startswith("s3://") and old_url != self.target.url:
            with contextlib.suppress(ConfigError, Unavailable):  # The old bucket may be gone.
                if await list_prefixes(self.open_bucket(old_url), rows):
                    return
        raise AmbiguousStoreError(self.target.url)

    async def _is_usable(self, row: ObjectRow) -> bool:
        """Return whether an object that the bucket lists can be read in place."""
        if not self.target.verifies_content or row.path in self._verified:
            return True
        with contextlib.suppress(Unavailable):  # It may be archived. In an outage, the upload fails too.
            if await is_object_intact(self.target.bucket, row):
                self._verified.add(row.path)
        return row.path in self._verified

    async def _read_copies(self, view: StreamReader, row: ObjectRow) -> list[bytes]:
        """Read the copies of an object until one is intact. A missing copy counts as empty."""
        copies: list[bytes] = []
        failure = None
        try:
            copies.append(await _read_from_repository(self.repository, row))
        except RepositoryError as error:
            failure = error
            copies.append(b"")
        old_url = view.bucket_state().claim.url
        if not _matches(row, copies[-1]) and old_url != self.target.url:
            with contextlib.suppress(ConfigError, Unavailable):  # The old bucket may be gone.
                copies.append(await self.open_bucket(old_url).get(row.path, 0, row.size))
        if not _matches(row, copies[-1]):
            with contextlib.suppress(BucketRefused):
                copies.append(await self.target.bucket.get(row.path, 0, row.size))
        if failure is not None and not _matches(row, copies[-1]) and row.name not in self.target.dispensable:
            raise RepositoryError(f"{failure}. If the file stays unreadable, add --without-objects {row.name}")
        return copies

    async def _salvage(self, view: StreamReader, row: ObjectRow, copies: Sequence[bytes]) -> list[ColdExtent]:
        """Upload the damaged copy that has the most readable blocks, and return the extents of the other blocks."""
        extents = [
            extent
            for block in view.object_blocks(row.number)
            for extent in offloading.find_extents(view, block)
            if extent.object_number == row.number
        ]

        def find_unreadable(content: bytes) -> list[ColdExtent]:
            return [extent for extent in extents if decrypt_block(extent, content) is None]

        best = min(filter(None, copies), key=lambda content: len(find_unreadable(content)), default=b"")
        # A node takes an empty prefix for a sign of a wrong endpoint, and uploads nothing.
        path = row.path if best else f"{row.path}.lost"
        await self.target.bucket.put(path, best)
        return find_unreadable(await self.target.bucket.get(row.path, 0, row.size))


def _find_affected_streams(view: StreamReader, lost_extents: Mapping[str, Sequence[ColdExtent]]) -> list[LostObject]:
    """Return the objects that have lost extents, with the streams that own or inherit those extents."""
    by_owner: defaultdict[StreamRef, list[tuple[str, ColdExtent]]] = defaultdict(list)
    for name, extents in lost_extents.items():
        for extent in extents:
            by_owner[extent.block.ref].append((name, extent))
    if not by_owner:
        return []
    paths: dict[str, set[str]] = {name: set() for name, extents in lost_extents.items() if extents}
    for ref, meta in scan_streams(view):
        for name, _ in by_owner.get(ref, ()):
            paths[name].add(meta.path)
        for segment in read.segments(view, ref, meta):
            for name, extent in by_owner.get(segment.ref, ()):
                if max(segment.lo, meta.head, extent.start) < min(segment.hi, extent.end):
                    paths[name].add(meta.path)
    return [LostObject(name, sorted(paths[name])) for name in sorted(paths)]


async def repair_bucket(
    repository: Repository, bucket: Bucket, rows: Sequence[ObjectRow], on_progress: Callable[[int], None]
) -> RepairResult:
    """Replace the objects that are missing from the bucket or damaged with their copies in the repository.

    Raises:
        RepositoryError: The repository cannot be read.
        Unavailable: The bucket cannot be used.
    """
    listed = await list_prefixes(bucket, rows)
    result = RepairResult([], [])

    async def repair_object(row: ObjectRow) -> None:
        if not await is_object_intact(bucket, row):
            content = await _read_from_repository(repository, row)
            if _matches(row, content):
                await _upload(bucket, row, content)
                result.repaired.append(row.path)
            else:
                result.lost.append(row.path)
        on_progress(row.size)

    # Start with the missing objects, because the download of all others can take hours.
    await _for_each(sorted(rows, key=lambda row: row.path in listed), repair_object)
    return result


async def _for_each(rows: Iterable[ObjectRow], action: Callable[[ObjectRow], Awaitable[None]]) -> None:
    """Run ``action`` for several rows at a time. After a failure, let the running ones finish, and raise the error."""
    remaining = iter(rows)
    failures: list[Exception] = []

    async def work() -> None:
        while not failures and (row := next(remaining, None)) is not None:
            try:
                await action(row)
            except Exception as error:
                failures.append(error)

    await asyncio.gather(*(work() for _ in range(CONCURRENT_TRANSFERS)))
    if failures:
        raise failures[0]


def _matches(row: ObjectRow, content: bytes) -> bool:
    return hashlib.sha256(content).digest() == row.sha256


async def _read_from_repository(repository: Repository, row: ObjectRow) -> bytes:
    """Return the repository's copy of an object, which may be damaged. A missing copy counts as empty."""

    def read_file() -> bytes:
        try:
            with repository.open(f"{FILES}/{row.sha256.hex()}") as file:
                return file.read()
        except FileNotFoundError:
            return b""

    return await BlockingRunner("reading the backup repository", timeout_s=None).run(read_file)


async def _upload(bucket: Bucket, row: ObjectRow, content: bytes) -> None:
    await bucket.put(row.path, content)
    if not await is_object_intact(bucket, row):
        raise Unavailable(f"the bucket returned damaged content for {row.path}. Next step: run this again")
