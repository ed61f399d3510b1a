"""Replacement of a stream's oldest records (its prefix) with compacted records.

The leader proposes the new records in parts, one ``Compact`` command each. The parts accumulate in a draft, which
replaces the prefix when the last part is applied (``streams.compaction``).

Only an active leader (one that has applied an entry of its own term) proposes parts.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

from durable_streams_cluster.common.errors import ClusterError, Overloaded
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.driver.handle import COMMAND_OVERHEAD_BYTES, GroupHandle
from durable_streams_cluster.service.scan import OperationAborted
from durable_streams_cluster.streams.commands import Compact, CompactedRecord
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

PART_BYTES = 256 * KIB
"""Maximum size of the records in one part. A single record that is larger becomes a part of its own.

Parts are kept small because applying a part blocks the event loop.
"""
PART_RECORDS = 2_000
"""Maximum number of records in one part."""
PAUSE_S = 0.05
"""Seconds that ``pack_into_last_append`` pauses between records, to leave disk bandwidth for other writers."""
MAX_ATTEMPTS = 60
"""Maximum number of attempts to propose a part while the node is overloaded. Attempts are one second apart."""


class PrefixRewriter:
    """The writer of compacted prefixes. It runs only on the leader."""

    def __init__(self, group: GroupHandle) -> None:
        self._group = group
        self._view = self._group.view

    async def rewrite(
        self,
        path: str,
        ref: StreamRef,
        meta: StreamMeta,
        records: AsyncIterator[CompactedRecord],
        upto: int,
        stored_ms: int,
        head: int = 0,
    ) -> int:
        """Replace the stream's records up to position ``upto`` with ``records``.

        Args:
            path: The stream's path.
            ref: The stream's identity.
            meta: The stream's metadata at the time the caller read the old records.
            records: The compacted records, in order.
            upto: The byte position at which the replaced prefix ends.
            stored_ms: Upper bound on the time at which the replaced records were stored, in milliseconds of cluster
                time (the monotonic clock that the leader replicates).
            head: The stream's new start position in bytes, or a special value. It depends on the tombstones (delete
                events) in the replaced records:

                * A position: the caller dropped tombstones. After the rewrite, the stream starts at this position.
                * 0: no tombstone has expired yet. The start is unchanged, and the tombstones keep their age, which
                  determines when they may be dropped.
                * -1: no expired tombstone could be dropped. The start is unchanged, and the age restarts.

        Returns:
            The size of the new prefix in bytes.

        Raises:
            OperationAborted, ClusterError: The rewrite did not complete.
        """
        draft_id = size = 0
        part: list[CompactedRecord] = []
        base_prefix_id = meta.compacted_prefix_id
        async for record in records:
            is_part_full = size + len(record.body) > PART_BYTES or len(part) >= PART_RECORDS
            if part and is_part_full:
                draft_id = await self._propose(
                    ref, Compact(path, ref.id, draft_id, tuple(part), base_prefix_id=base_prefix_id), size
                )
                part = []
                size = 0
            part.append(record)
            size += len(record.body)
        await self._propose(
            ref, Compact(path, ref.id, draft_id, tuple(part), upto, stored_ms, head, base_prefix_id), size
        )
        current = self._view.meta(ref)
        prefix = current.compacted_prefix if current is not None else None
        if prefix is None or prefix.id == base_prefix_id or prefix.upto != upto:
            raise OperationAborted("stream was forked or modified during the rewrite")
        return prefix.size

    def abort(self, path: str, ref: StreamRef) -> None:
        """Propose to discard the stream's unfinished draft, if it has one."""
        meta = self._view.meta(ref)
        if meta is not None and meta.draft is not None and self._group.is_active_leader:
            base_prefix_id = meta.compacted_prefix_id
            with contextlib.suppress(ClusterError):  # On failure, the next rewrite discards the draft.
                discard_draft = Compact(path, ref.id, meta.draft.id, records=(), upto=-1, base_prefix_id=base_prefix_id)
                self._group.propose(discard_draft)

    async def _propose(self, ref: StreamRef, command: Compact, size: int) -> int:
        """Propose one part, and return the ID of the stream's draft afterwards, or 0 if there is no draft."""
        for _ in range(MAX_ATTEMPTS):
            if not self._group.is_active_leader:
                raise OperationAborted("this node is no longer the leader")
            try:
                future = self._group.propose(command, size + COMMAND_OVERHEAD_BYTES)
            except Overloaded:
                await asyncio.sleep(1)
                continue
            await future
            current = self._view.meta(ref)
            draft_id = current.draft.id if current is not None and current.draft is not None else 0
            more_parts_follow = command.upto == 0
            is_first_part = command.draft_id == 0
            is_draft_intact = draft_id != 0 and (is_first_part or command.draft_id == draft_id)
            if more_parts_follow and not is_draft_intact:
                raise OperationAborted("another leader replaced or discarded the draft")
            return draft_id
        raise OperationAborted("this node is overloaded")


async def pack_into_last_append(
    bodies: Sequence[bytes], start: int, end: int, separator: bytes = b""
) -> AsyncIterator[CompactedRecord]:
    """Yield the records of a compacted prefix, all positioned inside the last append that the prefix replaces.

    Each record is assigned an end position that is independent of its size: the last gets ``end``, the one before it
    ``end - 1``, and so on. Offsets issued before the rewrite lie on append boundaries, so any such offset below ``end``
    is at or before ``start``. A reader that resumes from it therefore receives all the records.

    Args:
        bodies: The record bodies, in order. Each normally becomes one record. Every record needs its own position,
            so if there are more than ``end - start`` bodies, adjacent bodies are joined into one record.
        start: The start position of the append, in bytes.
        end: The end position of the append, in bytes.
        separator: The bytes inserted between joined bodies.
    """
    count = len(bodies)
    record_count = min(count, end - start)
    for index in range(record_count):
        if index:
            await asyncio.sleep(PAUSE_S)
        batch = bodies[index * count // record_count : (index + 1) * count // record_count]
        yield CompactedRecord(end - record_count + 1 + index, separator.join(batch))
