"""Store checkpoints for backups: point-in-time copies whose files are streamed to the client.

SST files are immutable, so a checkpoint shares them with the live store and needs almost no time or disk space.
However, their space cannot be reclaimed until the call ends.
"""

import asyncio
import os
import shutil
from collections.abc import Awaitable, Callable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import Protocol, TypeVar

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.storage.codecs import AppliedState
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_proto.v1.admin_pb2 import CheckpointFile, CheckpointManifest, CheckpointRequest, CheckpointResponse

PIECE_BYTES = 256 * KIB
"""Larger chunks cost the node more time: measured at 9 ms per MiB with 1 MiB chunks, and 5 ms with these."""
MARKED_BYTES = 4096
"""Size of the tail of an SST file that is hashed for its content ID. RocksDB stores the file's unique ID there."""
IDLE_TIMEOUT_S = 600.0
"""Time after which an idle client is considered gone. It is long because the client may be uploading a file."""
LOOK_S = 0.05
LOOKS = 600
"""Maximum number of polls for the memtable flush. Whatever is left then is flushed while appends are blocked."""

T = TypeVar("T")
Read = Callable[[], Awaitable[object]]
Send = Callable[[CheckpointResponse], Awaitable[None]]


class Copied(Protocol):
    """A store that can create checkpoints, such as ``RocksKv``."""

    def flush(self) -> None:
        """Start flushing the memtables; see ``Kv``."""
        ...

    def is_writing_out(self) -> bool:
        """Return whether a memtable flush is still in progress."""
        ...

    def copy(self, place: Path) -> None:
        """Create a data directory at the given path that contains all writes so far. Raises OSError."""
        ...


class CheckpointService:
    """Creator and sender of store checkpoints, one at a time."""

    def __init__(self, directory: Path, kv: Copied, driver: Driver, stored: StoredIdentity) -> None:
        """Initialize the service for the node whose data directory is ``directory``."""
        self._place = directory / "copy"
        self._kv = kv
        self._driver = driver
        self._stored = stored
        self._busy = False
        self._ending: asyncio.Future[None] | None = None

    async def give(self, read: Read, send: Send) -> None:
        """Create a checkpoint, send its manifest, and then send the files that the client requests.

        The checkpoint contains every write that was acknowledged before this call.

        Raises:
            Overloaded: Another checkpoint is in progress on this node.
            Unavailable: No leader responded, the disk is full, or the client stopped responding.
            BadRequest: A requested file index is out of range.
        """
        if self._busy:
            raise Overloaded("a backup is already in progress on this node; try another node", 60)
        self._busy = True
        making: asyncio.Future[CheckpointManifest] | None = None
        try:
            await self._driver.group.read_barrier()
            making = asyncio.ensure_future(self._make())
            made = await asyncio.shield(making)
            await _soon(send(CheckpointResponse(manifest=made)))
            asked = await _soon(read())
            wanted = list(asked.file_indexes) if isinstance(asked, CheckpointRequest) else []
            if any(number >= len(made.files) for number in wanted):
                raise BadRequest("file_indexes", f"is out of range: the checkpoint has {len(made.files)} files")
            for number in wanted:
                await self._send(self._place / made.files[number].path, send)
        finally:
            self._ending = asyncio.ensure_future(self._end(making))
            await asyncio.shield(self._ending)

    async def _end(self, making: "asyncio.Future[CheckpointManifest] | None") -> None:
        """Delete the checkpoint. Wait for its creation first, which continues even if the client has disconnected."""
        if making is not None:
            await asyncio.wait({making})
            if not making.cancelled():
                making.exception()  # Mark the exception as retrieved; the caller may have been cancelled.
        await asyncio.to_thread(shutil.rmtree, self._place, ignore_errors=True)
        self._busy = False

    async def _make(self) -> CheckpointManifest:
        # Flush most of the memtables while appends continue. Appends then block only for the data written meanwhile.
        await self._quietly(self._kv.flush)
        for _ in range(LOOKS):
            if not self._kv.is_writing_out():
                break
            await asyncio.sleep(LOOK_S)
        applied = await self._quietly(self._copy)
        return CheckpointManifest(
            cluster=self._stored.cluster,
            node=self._stored.node,
            instance_id=self._stored.incarnation,
            term=applied.term,
            index=applied.index,
            version=__version__,
            feature_level=FEATURE_LEVEL,
            files=await asyncio.to_thread(lambda: list(_files(self._place))),
        )

    def _copy(self) -> AppliedState:
        """Create the checkpoint and return its applied state. Writes must be paused so that the two match."""
        self._kv.copy(self._place)
        return self._driver.group.view.applied

    async def _quietly(self, work: Callable[[], T]) -> T:
        """Run ``work`` on the disk thread while writes are paused. Raises Unavailable if it fails."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()

        def run() -> None:
            try:
                result = work()
            except Exception as error:
                loop.call_soon_threadsafe(done.set_exception, Unavailable(f"cannot create checkpoint: {error}"))
            else:
                loop.call_soon_threadsafe(done.set_result, result)

        self._driver.run_quiesced(run)
        return await done

    async def _send(self, path: Path, send: Send) -> None:
        with path.open("rb") as file:
            while piece := await asyncio.to_thread(file.read, PIECE_BYTES):
                await _soon(send(CheckpointResponse(chunk=piece)))


async def _soon(done: Awaitable[object]) -> object:
    try:
        async with asyncio.timeout(IDLE_TIMEOUT_S):
            return await done
    except TimeoutError:
        raise Unavailable(f"checkpoint transfer timed out: the client was idle for {IDLE_TIMEOUT_S:g} s") from None


def _files(place: Path) -> Iterator[CheckpointFile]:
    for path in sorted(path for path in place.rglob("*") if path.is_file()):
        mark = _mark(path) if path.suffix == ".sst" else ""
        yield CheckpointFile(path=str(path.relative_to(place)), size=path.stat().st_size, content_id=mark)


def _mark(path: Path) -> str:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - MARKED_BYTES), os.SEEK_SET)
        return sha256(file.read()).hexdigest()[:32]
