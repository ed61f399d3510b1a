"""What backups are made from: a copy of the store as of one moment, whose files who asks for them is sent.

Table files never change, so the copy shares them with the store, and takes next to no time and room. It keeps them from
being freed, though, until the call ends.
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
"""Larger ones take the node more time, not less (measured: 9 ms a MiB in pieces of 1 MiB, 5 in these)."""
MARKED_BYTES = 4096
"""From the end of a table file, where RocksDB says which file of which store it is."""
SILENCE_S = 600.0
"""Whoever takes nothing for so long has gone: a file may be on its way to a bucket far away."""
LOOK_S = 0.05
LOOKS = 600
"""So often it is seen whether the memtables of now are written: what is left then is, while appends wait."""

T = TypeVar("T")
Read = Callable[[], Awaitable[object]]
Send = Callable[[CheckpointResponse], Awaitable[None]]


class Copied(Protocol):
    """A store of which copies can be made (``RocksKv``)."""

    def flush(self) -> None:
        """See ``Kv``."""
        ...

    def is_writing_out(self) -> bool:
        """Whether memtables of earlier flushes are still being written."""
        ...

    def copy(self, place: Path) -> None:
        """Make ``place`` a data directory with all that was written. Raises OSError."""
        ...


class CheckpointService:
    """Creator and sender of store checkpoints, one at a time."""

    def __init__(self, directory: Path, kv: Copied, driver: Driver, stored: StoredIdentity) -> None:
        """``directory``: its data directory."""
        self._place = directory / "copy"
        self._kv = kv
        self._driver = driver
        self._stored = stored
        self._busy = False
        self._ending: asyncio.Future[None] | None = None

    async def give(self, read: Read, send: Send) -> None:
        """Make one, say what it consists of, and send what is asked for. It has all that was acknowledged before.

        Raises:
            Overloaded: another one is being made here.
            Unavailable: no leader answers; the disk has no room; or who asked has gone.
            BadRequest: a file is asked for that is not there.
        """
        if self._busy:
            raise Overloaded("a backup is made from this node already: ask another one", 60)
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
                raise BadRequest("wanted", f"names a file that is not among the {len(made.files)} that there are")
            for number in wanted:
                await self._send(self._place / made.files[number].path, send)
        finally:
            self._ending = asyncio.ensure_future(self._end(making))
            await asyncio.shield(self._ending)

    async def _end(self, making: "asyncio.Future[CheckpointManifest] | None") -> None:
        """Whoever asked may have gone: what the disk's thread was told to do, it does all the same."""
        if making is not None:
            await asyncio.wait({making})
            if not making.cancelled():
                making.exception()  # Perhaps nobody was there to be told.
        await asyncio.to_thread(shutil.rmtree, self._place, ignore_errors=True)
        self._busy = False

    async def _make(self) -> CheckpointManifest:
        # Most of what is in memory is written out while appends go on: they wait only for what comes meanwhile.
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
        """Make it; how far it has come. While nothing is written: it would be in the one and not in the other."""
        self._kv.copy(self._place)
        return self._driver.group.view.applied

    async def _quietly(self, work: Callable[[], T]) -> T:
        """Run it in the disk's thread while nothing is written. Raises Unavailable."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()

        def run() -> None:
            try:
                result = work()
            except Exception as error:
                loop.call_soon_threadsafe(done.set_exception, Unavailable(f"no copy can be made: {error}"))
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
        async with asyncio.timeout(SILENCE_S):
            return await done
    except TimeoutError:
        raise Unavailable(f"nothing was taken for {SILENCE_S:g} s") from None


def _files(place: Path) -> Iterator[CheckpointFile]:
    for path in sorted(path for path in place.rglob("*") if path.is_file()):
        mark = _mark(path) if path.suffix == ".sst" else ""
        yield CheckpointFile(path=str(path.relative_to(place)), size=path.stat().st_size, content_id=mark)


def _mark(path: Path) -> str:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - MARKED_BYTES), os.SEEK_SET)
        return sha256(file.read()).hexdigest()[:32]
