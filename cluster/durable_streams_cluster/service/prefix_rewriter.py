"""Replacement of a stream's oldest records (its prefix) with compacted records.

The leader proposes the new records in parts, one ``Compact`` command each. The parts accumulate in a draft, which
replaces the prefix when the last part is applied (``streams.compaction``).
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

from durable_streams_cluster.common.errors import ClusterError, Overloaded
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.retention import COMMAND_BYTES
from durable_streams_cluster.service.scan import ConcurrentChange
from durable_streams_cluster.streams.commands import Compact, CompactedRecord
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

PART_BYTES = 256 * KIB
PART_RECORDS = 2_000
"""Maximum bytes and records in one part (one ``Compact`` command).

Parts are kept small because applying one blocks the event loop. A record that exceeds ``PART_BYTES`` is proposed as a
separate part.
"""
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

        ``upto``, ``stored_ms`` and ``head`` have the same meaning as in ``Compact``.

        Returns:
            The size of the new prefix in bytes.

        Raises:
            ConcurrentChange, ClusterError: The rewrite did not complete.
        """
        draft_id = size = 0
        part: list[CompactedRecord] = []
        base_prefix_id = meta.prefix_id
        async for record in records:
            if part and (size + len(record.body) > PART_BYTES or len(part) >= PART_RECORDS):
                draft_id = await self._propose(
                    ref, Compact(path, ref.id, draft_id, tuple(part), base_prefix_id=base_prefix_id), size
                )
                part, size = [], 0
            part.append(record)
            size += len(record.body)
        await self._propose(
            ref, Compact(path, ref.id, draft_id, tuple(part), upto, stored_ms, head, base_prefix_id), size
        )
        current = self._view.meta(ref)
        if current is None or current.compacted_prefix is None or current.compacted_prefix.upto != upto:
            raise ConcurrentChange("stream was forked or modified during the rewrite")
        return current.compacted_prefix.size

    def abort(self, path: str, ref: StreamRef) -> None:
        """Propose to discard the stream's unfinished draft, if it has one."""
        meta = self._view.meta(ref)
        if meta is not None and meta.draft is not None and self._group.is_active_leader:
            base_prefix_id = meta.prefix_id
            with contextlib.suppress(ClusterError):  # On failure, the next rewrite discards the draft.
                self._group.propose(
                    Compact(path, ref.id, meta.draft.id, (), -1, base_prefix_id=base_prefix_id), COMMAND_BYTES
                )

    async def _propose(self, ref: StreamRef, command: Compact, size: int) -> int:
        """Propose one part, and return the ID of the draft that it belongs to."""
        for _ in range(MAX_ATTEMPTS):
            if not self._group.is_active_leader:
                raise ConcurrentChange("this node is no longer the leader")
            try:
                future = self._group.propose(command, size + COMMAND_BYTES)
            except Overloaded:
                await asyncio.sleep(1)
                continue
            await future
            current = self._view.meta(ref)
            draft_id = current.draft.id if current is not None and current.draft is not None else 0
            if not command.upto and (not draft_id or command.draft_id not in (0, draft_id)):
                raise ConcurrentChange("another leader replaced or discarded the draft")
            return draft_id
        raise ConcurrentChange("this node is overloaded")


async def pack_into_last_append(
    bodies: Sequence[bytes], start: int, end: int, separator: bytes = b""
) -> AsyncIterator[CompactedRecord]:
    """Yield the records of a compacted prefix, all positioned inside the last append that the prefix replaces.

    The records end at consecutive byte positions, the last one at ``end``. No reader's offset lies inside that append,
    so a reader at any earlier offset receives all of them.

    Args:
        bodies: The record bodies, in order. Each becomes one record, unless ``separator`` joins it with others.
        start: The start position of the append, in bytes.
        end: The end position of the append, in bytes.
        separator: Joins adjacent bodies into one record if there are more bodies than the append has byte positions.
    """
    count = len(bodies)
    record_count = min(count, end - start)
    for index in range(record_count):
        if index:
            await asyncio.sleep(PAUSE_S)
        batch = bodies[index * count // record_count : (index + 1) * count // record_count]
        yield CompactedRecord(end - record_count + 1 + index, separator.join(batch))
