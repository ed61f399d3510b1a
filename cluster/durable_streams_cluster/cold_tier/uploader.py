"""The assembly of blocks into objects, and their upload (docs/design/cold-tier.md#uploads)."""

import asyncio
import hashlib
import re
from collections.abc import Generator
from dataclasses import dataclass, field
from random import Random

from msgspec.structs import replace

from durable_streams_cluster.cold_tier.ownership import PrefixOwner
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.driver.handle import COMMAND_OVERHEAD_BYTES, GroupHandle
from durable_streams_cluster.service.packer import APPLY_S, Pacer
from durable_streams_cluster.service.scan import OperationAborted, ProposalLimiter
from durable_streams_cluster.storage.bucket import KEY_BYTES, Bucket, decrypt_block, encrypt_block
from durable_streams_cluster.streams import offloading, packing
from durable_streams_cluster.streams.blocks import Block
from durable_streams_cluster.streams.commands import AddObject, Offload
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import BlockId, ColdExtent, ObjectRow

MAX_OBJECT_BLOCKS = 4_096
MAX_RETRY_DELAY_S = 8.0
_TRANSFER_BYTES_PER_S = 100 * 1024 * 1024
"""An estimate of what one core uploads and reads back. Other threads do that work, so the pacer cannot time it."""
_OVERLOAD_PAUSE_S = 0.25

BlockSource = Generator[None, None, tuple[StreamRef, Block] | None]
"""A computation that yields after each slice of work, and returns a block with its stream, if there is one."""


@dataclass
class _PendingObject:
    """The encrypted blocks that await their upload."""

    started_s: float = 0.0
    size: int = 0
    parts: list[bytes] = field(default_factory=list)
    digest: hashlib._Hash = field(default_factory=hashlib.sha256)
    extents: list[ColdExtent] = field(default_factory=list)
    """The extent of each part, without its object number."""
    ends: dict[StreamRef, int] = field(default_factory=dict)
    """The highest end position of each stream's blocks."""
    last_purge: int = 0
    """The number of the last purge before the first block was built."""


class Uploader:
    """The writer of objects. Only the newest object can gain references, so it uploads one at a time."""

    def __init__(
        self, group: GroupHandle, bucket: Bucket, owner: PrefixOwner, pacer: Pacer, rng: Random, object_bytes: int
    ) -> None:
        """Create the uploader. An object is full at ``object_bytes``."""
        self._group = group
        self._view = group.view
        self._bucket = bucket
        self._owner = owner
        self._pacer = pacer
        self._rng = rng
        self._object_bytes = object_bytes
        self._lock = asyncio.Lock()
        self._pending = _PendingObject()
        self._upload_started_s: float | None = None
        self.uploaded_bytes = 0
        self.is_failing = False
        """Whether an attempt of the running upload has failed."""

    @property
    def upload_age_s(self) -> float:
        """The duration of the running upload with all its retries, or 0."""
        return 0 if self._upload_started_s is None else asyncio.get_running_loop().time() - self._upload_started_s

    def next_start(self, ref: StreamRef, meta: StreamMeta) -> int:
        """Return the first byte position of a stream that is neither in the bucket nor in the pending object."""
        return offloading.first_stored(meta, max(meta.cold_upto, self._pending.ends.get(ref, 0)))

    async def add(self, source: BlockSource) -> bool:
        """Add a block to the pending object, and upload that if it is full. Return False if there is no block.

        No upload runs while ``source`` does, so a result of ``next_start`` stays valid within it.
        """
        async with self._lock:
            is_added = await self._pacer.run(self._encode(source))
            if self._pending.size >= self._object_bytes or len(self._pending.parts) >= MAX_OBJECT_BLOCKS:
                await self._upload_pending()
            return is_added

    async def flush(self, min_age_s: float = 0) -> None:
        """Upload the pending object if its first block has waited for ``min_age_s``."""
        async with self._lock:
            if self._pending.parts and asyncio.get_running_loop().time() - self._pending.started_s >= min_age_s:
                await self._upload_pending()

    def discard(self) -> None:
        """Free the pending object, unless it is in use. Its streams still have their data."""
        if not self._lock.locked():
            self._pending = _PendingObject()

    async def add_heartbeat(self, deletion_delay_ms: int) -> int:
        """Add an empty object, and return its number. No earlier object can gain references afterwards.

        The object shows a copy of this cluster that the original is running. It is uploaded only if there is data that
        the copy could delete. The caller must add the next one within half of ``deletion_delay_ms``.
        """
        async with self._lock:
            if self._group.is_writable_leader and any(map(self._is_cut, self._pending.extents)):
                await self._upload_pending()  # The sweep rewrites only the blocks of earlier objects.
            row = await self._add_row(0, (), deletion_delay_ms=deletion_delay_ms)
            if self._view.bucket_state().live_objects:
                await self._put(row, b"", [])
            return row.number

    def _encode(self, source: BlockSource) -> Generator[None, None, bool]:
        last_purge = self._view.group_state().last_purge
        if (found := (yield from source)) is None:
            return False
        ref, block = found
        encoded = yield from packing.encode_and_verify(block)
        start = block.edges[0]
        end = block.edges[-1]
        pending = self._pending
        block_id = BlockId(ref, start, end)
        key = self._rng.randbytes(KEY_BYTES)
        encrypted = encrypt_block(key, block_id, encoded)
        extent = ColdExtent(
            start=start,
            end=end,
            block=block_id,
            object_number=0,
            object_offset=pending.size,
            size=len(encrypted),
            key=key,
            last_cluster_ms=block.timing.cluster_ms[-1],
            first_wall_ms=block.timing.wall_ms[0],
            last_wall_ms=block.timing.wall_ms[-1],
            ends_with_cr=block.body.endswith(b"\r"),
        )
        if not pending.parts:
            pending.started_s = asyncio.get_running_loop().time()
            pending.last_purge = last_purge
        pending.ends[ref] = max(end, pending.ends.get(ref, 0))
        pending.parts.append(encrypted)
        pending.digest.update(encrypted)
        pending.extents.append(extent)
        pending.size += len(encrypted)
        return True

    async def _upload_pending(self) -> None:
        pending = self._pending
        self._pending = _PendingObject()
        content = b"".join(pending.parts)
        extents = pending.extents
        pending.parts.clear()
        row = await self._add_row(len(content), tuple(extent.block for extent in extents), pending.digest.digest())
        await self._put(row, content, extents)
        del content
        proposals = ProposalLimiter()
        for extent in extents:
            command = Offload(replace(extent, object_number=row.number), pending.last_purge)
            while self._is_needed(command):
                self._check_newest(row)
                try:
                    future = self._group.propose(command)
                except Overloaded:
                    await asyncio.sleep(_OVERLOAD_PAUSE_S)
                else:
                    await proposals.add(future)
                    await self._pacer.charge(APPLY_S)
                    break
        await proposals.drain()

    def _is_cut(self, extent: ColdExtent) -> bool:
        """Return whether a part of a pending block has been deleted, but not all of it."""
        if (meta := self._view.meta(extent.block.ref)) is None:
            return False
        return 0 < meta.stored_bytes_upto(extent.end) - meta.stored_bytes_upto(extent.start) < extent.end - extent.start

    def _is_needed(self, command: Offload) -> bool:
        """Return False if replicas would ignore the command. Its key could put erased data back into their logs."""
        extent = command.extent
        if (meta := self._view.meta(extent.block.ref)) is None:
            return False
        stored_bytes = meta.stored_bytes_upto(extent.end) - meta.stored_bytes_upto(extent.start)
        may_be_cut = extent.end <= meta.cold_upto or command.last_purge == self._view.group_state().last_purge
        return stored_bytes > 0 if may_be_cut else stored_bytes == extent.end - extent.start

    async def _add_row(
        self, size: int, blocks: tuple[BlockId, ...], sha256: bytes = b"", deletion_delay_ms: int = 0
    ) -> ObjectRow:
        prefix = await self._owner.confirm()
        number = self._view.bucket_state().last_object + 1
        # The random part keeps a copy of this cluster from overwriting the object.
        row = ObjectRow(number, prefix, f"{number:012}-{self._rng.getrandbits(64):016x}", size, sha256=sha256)
        await self._group.propose(AddObject(row, blocks, deletion_delay_ms), COMMAND_OVERHEAD_BYTES + 32 * len(blocks))
        self._check_newest(row)
        return row

    def _check_newest(self, row: ObjectRow) -> None:
        newest = self._view.object_row(self._view.bucket_state().last_object)
        if not self._group.is_active_leader or newest is None or newest.path != row.path:
            raise OperationAborted("this node lost its leadership or its bucket prefix during an upload")

    async def _put(self, row: ObjectRow, content: bytes, extents: list[ColdExtent]) -> None:
        """Upload an object until all its blocks can be read back, or until this node is no longer the leader."""
        self._upload_started_s = asyncio.get_running_loop().time()
        delay_s = 0.5
        try:
            while True:
                try:
                    await self._bucket.put(row.path, content)
                    stored = await self._bucket.get(row.path, 0, row.size) if extents else b""
                    await self._pacer.run(_verify(row, stored, extents))
                except Unavailable as error:
                    self.is_failing = True
                    self._group.supervisor.report("bucket-upload", error)
                else:
                    self.uploaded_bytes += row.size
                    await self._pacer.charge(row.size / _TRANSFER_BYTES_PER_S)
                    return
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, MAX_RETRY_DELAY_S)
                self._check_newest(row)
        finally:
            self._upload_started_s = None
            self.is_failing = False


def parse_object_number(path: str) -> int:
    """Return the number in an object's path, or 0 if the path is that of an unrelated file."""
    match = re.search(r"/([0-9]{12})-[0-9a-f]{16}$", path)
    return int(match[1]) if match else 0


def _verify(row: ObjectRow, stored: bytes, extents: list[ColdExtent]) -> Generator[None]:
    """Decrypt each block with its extent, which proves both the object and the extent to be correct."""
    for extent in extents:
        if decrypt_block(extent, stored) is None:
            raise Unavailable(f"the bucket returned damaged content for the new object {row.path}")
        yield
