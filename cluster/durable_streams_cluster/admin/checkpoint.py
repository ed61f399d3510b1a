"""Store checkpoints for backups: point-in-time copies whose files are streamed to the client.

SST and blob files are immutable, so a checkpoint shares them with the live store and needs almost no time or space.
However, their space cannot be reclaimed until the transfer ends and the checkpoint is deleted.

The objects that the checkpoint refers to are listed as files too, and are read from the bucket. Nothing pins them: the
deletion delay keeps an object readable after it is retired (docs/design/cold-tier.md#the-sweep).
"""

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable, Iterable, Iterator
from hashlib import sha256
from pathlib import Path

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.cold_tier.losses import LossMonitor
from durable_streams_cluster.cold_tier.uploader import parse_object_number
from durable_streams_cluster.common.errors import DataLoss, Overloaded, Unavailable
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.common.threads import DISK_TIMEOUT_S, BlockingRunner, compute
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.storage.bucket import Bucket
from durable_streams_cluster.storage.codecs import AppliedState
from durable_streams_cluster.storage.data_dir import CHECKPOINT_DIR
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.streams.commands import MarkObject
from durable_streams_cluster.streams.objects import ObjectRow
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest, CheckpointRequest, CheckpointResponse

CHUNK_BYTES = 256 * KIB
"""Size of one file chunk. The node takes 5 ms per MiB sent with this size, and 9 ms per MiB with 1 MiB chunks."""
OBJECT_READ_BYTES = 4 * MIB
"""Size of one ranged read from the bucket."""
OBJECTS_DIR = "objects/"
"""The start of the path under which a manifest lists an object."""
CONTENT_ID_BYTES = 4096
"""Size of the tail of an immutable file that is hashed for its content ID. An SST file has its unique ID there."""
IDLE_TIMEOUT_S = 600.0
"""Time after which an idle client is considered gone. It is long because the client may be uploading a file."""
FLUSH_POLL_S = 0.05
MAX_FLUSH_POLLS = 600
"""Maximum number of polls for the memtable flush. Data still unflushed after that is flushed with appends blocked."""
_REPAIR_ADVICE = (
    "Next step: run durable-streams admin repair-bucket REPOSITORY, or delete the streams that the leader's log names"
)

ReadFn = Callable[[], Awaitable[object]]
SendFn = Callable[[CheckpointResponse], Awaitable[None]]


class CheckpointService:
    """Service that creates store checkpoints and streams them to clients, one at a time."""

    def __init__(
        self,
        directory: Path,
        kv: RocksKv,
        driver: Driver,
        stored_identity: StoredIdentity,
        bucket: Bucket | None,
        losses: LossMonitor | None = None,
    ) -> None:
        """Initialize the service for the node whose data directory is ``directory``."""
        self._checkpoint_dir = directory / CHECKPOINT_DIR
        self._kv = kv
        self._driver = driver
        self._stored_identity = stored_identity
        self._bucket = bucket
        self._losses = losses
        self._file_reads = BlockingRunner("reading the checkpoint", DISK_TIMEOUT_S)
        self._bulk_calls = BlockingRunner("listing or deleting the checkpoint", timeout_s=None)
        self._is_busy = False
        self._cleanup_task: asyncio.Future[None] | None = None
        driver.group.metrics.limit_registry.register(Limit.BACKUPS, lambda: Usage(self._is_busy, 1))

    async def serve(self, read: ReadFn, send: SendFn) -> None:
        """Create a checkpoint, send its manifest, and then send the files that the client requests.

        The checkpoint contains every write that was acknowledged before this call.

        Raises:
            Overloaded: Another checkpoint is in progress on this node.
            Unavailable: No leader responded, the disk is full, the bucket is unavailable, or the client is idle.
            DataLoss: A requested object, or any object of a sealed shard, is missing from the bucket or damaged.
            BadRequest: A requested file index is out of range.
        """
        if self._cleanup_task is not None:
            # A final backup follows its preliminary one at once, and is incremental only on the same node.
            await asyncio.shield(self._cleanup_task)
        if self._is_busy:
            # The servicer reports this as unavailability, so it is not counted where errors are encoded.
            self._driver.group.metrics.limit_registry.rejections[Limit.BACKUPS] += 1
            raise Overloaded(Limit.BACKUPS, "a backup is already in progress on this node; try another node", 60)
        self._is_busy = True
        create_task: asyncio.Future[CheckpointManifest] | None = None
        try:
            await self._driver.group.read_barrier()
            create_task = asyncio.ensure_future(self._create())
            manifest = await asyncio.shield(create_task)
            await _with_idle_timeout(send(CheckpointResponse(manifest=manifest)))
            request = await _with_idle_timeout(read())
            file_indexes = request.file_indexes if isinstance(request, CheckpointRequest) else ()
            if len(file_indexes) > len(manifest.files) or any(index >= len(manifest.files) for index in file_indexes):
                raise BadRequest("file_indexes", f"is out of range: the checkpoint has {len(manifest.files)} files")
            # The repair of a bucket reads only objects, and does so before their marks as lost are cleared.
            are_objects = [manifest.files[index].path.startswith(OBJECTS_DIR) for index in file_indexes]
            is_repair = bool(are_objects) and all(are_objects)
            if manifest.seal_id and not is_repair:
                await self._check_no_lost_objects()  # This comes after the manifest, because holds must be short.
            for index in file_indexes:
                file = manifest.files[index]
                if file.path.startswith(OBJECTS_DIR):
                    await self._send_object(manifest.prefixes[file.prefix_index], file, send)
                else:
                    await self._send_file(self._checkpoint_dir / file.path, send)
        finally:
            self._cleanup_task = asyncio.ensure_future(self._clean_up(create_task))
            await asyncio.shield(self._cleanup_task)

    async def _check_no_lost_objects(self) -> None:
        """Refuse a final backup that a split cannot use, because the new shards read the objects in place."""
        if self._losses is not None:
            await self._losses.mark_missing()
        if count := self._driver.group.view.bucket_state().lost_objects:
            raise DataLoss(f"{count} objects are missing from the bucket or damaged. {_REPAIR_ADVICE}")

    async def _clean_up(self, create_task: asyncio.Future[CheckpointManifest] | None) -> None:
        """Delete the checkpoint. Wait for its creation first, which continues even if the client has disconnected."""
        if create_task is not None:
            await asyncio.wait({create_task})
            if not create_task.cancelled():
                create_task.exception()  # Mark the exception as retrieved; the caller may have been cancelled.
        await self._bulk_calls.run(shutil.rmtree, self._checkpoint_dir, ignore_errors=True)
        self._is_busy = False

    async def _create(self) -> CheckpointManifest:
        # Flush most of the memtables while appends continue. Appends then block only for the data written meanwhile.
        await self._run_quiesced(self._kv.flush)
        for _ in range(MAX_FLUSH_POLLS):
            if not self._kv.is_flushing():
                break
            await asyncio.sleep(FLUSH_POLL_S)
        applied, rows = await self._run_quiesced(self._copy_store)
        manifest = CheckpointManifest(
            cluster=self._stored_identity.cluster,
            node=self._stored_identity.node,
            instance_id=self._stored_identity.instance_id,
            term=applied.term,
            index=applied.index,
            version=__version__,
            feature_level=applied.feature_level,
            shard_count=applied.group.shard_count,
            generation_floor=applied.group.generation_floor,
            next_stream_id=applied.group.next_stream_id,
            has_predecessor=applied.group.highest_lost_generation > 0,
            seal_id=applied.group.seal_id,
            origin=applied.group.origin,
        )
        await self._bulk_calls.run(_add_objects, manifest, rows)
        manifest.files.extend(await self._bulk_calls.run(lambda: list(_list_files(self._checkpoint_dir))))
        return manifest

    def _copy_store(self) -> tuple[AppliedState, Iterator[ObjectRow]]:
        """Create the checkpoint, and return its applied state and its object rows.

        Writes must be paused so that all three match. The iterator reads a snapshot, so it can be consumed afterwards.
        """
        self._kv.create_checkpoint(self._checkpoint_dir)
        view = self._driver.group.view
        return view.applied, view.object_rows(0)

    async def _run_quiesced[T](self, work: Callable[[], T]) -> T:
        """Run ``work`` on the disk thread while writes are paused. Raises Unavailable if it fails."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()

        def run() -> None:
            try:
                result = work()
            except Exception as error:
                loop.call_soon_threadsafe(future.set_exception, Unavailable(f"cannot create checkpoint: {error}"))
            else:
                loop.call_soon_threadsafe(future.set_result, result)

        self._driver.run_quiesced(run)
        return await future

    async def _send_file(self, path: Path, send: SendFn) -> None:
        offset = 0
        try:
            while chunk := await self._file_reads.run(_read_chunk, path, offset):
                offset += len(chunk)
                await _with_idle_timeout(send(CheckpointResponse(chunk=chunk)))
        except TimeoutError as error:
            raise Unavailable(f"cannot send {path.name}: {error}") from None

    async def _send_object(self, prefix: str, file: CheckpointFile, send: SendFn) -> None:
        path = f"{prefix}/{file.path.removeprefix(OBJECTS_DIR)}"
        if self._bucket is None:
            raise Unavailable(f"cannot read the object {path}: this node has no bucket setting")
        digest = sha256()
        for start in range(0, file.size, OBJECT_READ_BYTES):
            end = min(file.size, start + OBJECT_READ_BYTES)
            content = await self._bucket.get(path, start, end)
            await compute(digest.update, content)
            if len(content) != end - start or (end == file.size and digest.digest() != file.sha256):
                await self._driver.group.propose(MarkObject(parse_object_number(path)))
                raise DataLoss(f"the object {path} is missing from the bucket or damaged. {_REPAIR_ADVICE}")
            for offset in range(0, len(content), CHUNK_BYTES):
                await _with_idle_timeout(send(CheckpointResponse(chunk=content[offset : offset + CHUNK_BYTES])))


async def _with_idle_timeout(operation: Awaitable[object]) -> object:
    try:
        async with asyncio.timeout(IDLE_TIMEOUT_S):
            return await operation
    except TimeoutError:
        raise Unavailable(f"checkpoint transfer timed out: the client was idle for {IDLE_TIMEOUT_S:g} s") from None


def _read_chunk(path: Path, offset: int) -> bytes:
    # Open the file for each chunk. Closing a shared file object would wait for a read that hangs.
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(CHUNK_BYTES)


def _add_objects(manifest: CheckpointManifest, rows: Iterable[ObjectRow]) -> None:
    """Add the live objects and their prefixes to the manifest."""
    for row in rows:
        if row.is_live:
            if row.prefix not in manifest.prefixes:
                manifest.prefixes.append(row.prefix)
            index = list(manifest.prefixes).index(row.prefix)
            manifest.files.add(path=OBJECTS_DIR + row.name, size=row.size, sha256=row.sha256, prefix_index=index)


def _list_files(directory: Path) -> Iterator[CheckpointFile]:
    for path in sorted(path for path in directory.rglob("*") if path.is_file()):
        content_id = _content_id(path) if path.suffix in (".sst", ".blob") else ""
        yield CheckpointFile(path=str(path.relative_to(directory)), size=path.stat().st_size, content_id=content_id)


def _content_id(path: Path) -> str:
    """Return an ID that tells files with the same name and size apart.

    RocksDB reuses file names if the data directory is rolled back. A blob file has no unique ID, and two of them can
    end with the same value. Its modification time, which the checkpoint's hard link shares, is therefore hashed too.
    """
    stat = path.stat()
    digest = sha256(b"%d" % stat.st_mtime_ns if path.suffix == ".blob" else b"")
    with path.open("rb") as file:
        file.seek(max(0, stat.st_size - CONTENT_ID_BYTES), os.SEEK_SET)
        digest.update(file.read())
    return digest.hexdigest()[:32]
