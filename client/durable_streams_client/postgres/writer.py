"""The connector's side of the stream: fencing, pipelined appends and the acknowledged position."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from durable_streams_client.errors import MetadataVersionMismatchError, PostgresSyncError, StreamNotFoundError
from durable_streams_client.postgres.batching import Batch
from durable_streams_client.postgres.position import IdleMark, Position, encode_bookkeeping, read_position
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.streams.producer import Acknowledgement, ProducerConfig
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import HeadResult, Offset, is_json

PRODUCER_ID = "postgres-sync"
_METADATA_KEY = "postgres_sync_idle"


class _InFlight(NamedTuple):
    ack: Acknowledgement
    position: Position
    changes: int
    transactions: int
    commit_time_s: float | None


class StreamWriter:
    """The writer of one producer epoch.

    Attributes:
        position: The last acknowledged position, or None if the stream has none.
        idle_mark: The last idle mark that is known to be stored.
        offset: The offset after the last acknowledged append.
        on_idle: A function that is called when the last append in flight is acknowledged.
    """

    def __init__(self, stream: Stream, min_epoch: int, status: SyncStatus) -> None:
        self.stream = stream
        self._status = status
        config = ProducerConfig(buffered_bytes=16 * 1024 * 1024)
        self._producer = stream.producer(PRODUCER_ID, epoch=min_epoch, auto_claim=True, config=config)
        self._in_flight: deque[_InFlight] = deque()
        self._order = asyncio.Lock()
        self.position: Position | None = None
        self.idle_mark: IdleMark | None = None
        self.offset: Offset = ""
        self.on_idle: Callable[[], None] = lambda: None

    @property
    def is_idle(self) -> bool:
        """Whether every batch is acknowledged."""
        return not self._in_flight and not self._order.locked()

    @property
    def oldest_commit_time_s(self) -> float | None:
        """The commit time of the oldest transaction in flight, if there is one."""
        return self._in_flight[0].commit_time_s if self._in_flight else None

    @property
    def covered_lsn(self) -> int:
        """The position up to which the slot may be advanced."""
        assert self.position is not None
        mark = self.idle_mark
        return mark.lsn if mark is not None and mark.position == self.position else self.position.lsn

    async def claim(self) -> None:
        """Create the stream if necessary, fence all earlier writers, and read the position.

        The order matters: until the fence is committed, an append of an earlier writer can still move the position.
        """
        try:
            existing = await self.stream.head()
        except StreamNotFoundError:
            await self.stream.create(content_type="application/json")
        else:
            if not is_json(existing.content_type):
                raise PostgresSyncError(
                    f"stream {self.stream.path!r} has the content type {existing.content_type}, but Postgres Sync "
                    "needs application/json; choose a new stream path, and the connector creates the stream"
                )
        claim = encode_bookkeeping("claim", {"min_epoch": self._producer.epoch})
        result = await (await self._producer.append_batch(b"[%b]" % claim))
        head = await self.stream.head()
        self.offset = result.next_offset or head.offset
        self.position = await read_position(self.stream, self.offset)
        self.idle_mark = _get_idle_mark(head)

    async def write(self, batch: Batch) -> None:
        """Append a batch atomically with its position. Waits for buffer space, but not for the acknowledgement."""
        body = b"[%b]" % b",".join([*batch.events, batch.position.encode()])
        changes = 0 if batch.commit_time_s is None else len(batch.events)
        async with self._order:
            ack = await self._producer.append_batch(body)
            self._in_flight.append(_InFlight(ack, batch.position, changes, batch.transactions, batch.commit_time_s))
            ack.add_done_callback(lambda _: self._collect_acks())
        await asyncio.sleep(0)  # A caller that produces batches without I/O must not starve the heartbeats.

    async def drain(self) -> None:
        """Wait until every batch is acknowledged."""
        async with self._order:
            await self._producer.flush()
        self._collect_acks()

    async def check_stream(self) -> HeadResult:
        """Return the stream's metadata. Raises StreamNotFoundError if it has lost acknowledged appends."""
        offset = self.offset
        head = await self.stream.head()
        if head.offset < offset:
            raise StreamNotFoundError(f"stream {self.stream.path!r} was recreated or restored from a backup")
        return head

    async def mark_idle(self, mark: IdleMark, head: HeadResult) -> None:
        """Store an idle mark in the metadata, unless that has changed since ``head``."""
        if not head.metadata_version:  # Other servers have no user metadata.
            if self.is_idle and self.position == mark.position:
                await self.write(Batch([], msgspec.structs.replace(mark.position, lsn=mark.lsn, changes=0)))
            return
        with contextlib.suppress(MetadataVersionMismatchError):
            metadata = head.metadata | {_METADATA_KEY: msgspec.to_builtins(mark)}
            await self.stream.replace_metadata(metadata, if_match=head.metadata_version)
            self.idle_mark = mark

    async def raise_failure(self) -> None:
        """Wait until an append fails, and raise the error."""
        raise await self._producer.wait_stopped()

    def abort(self) -> None:
        """Stop sending. Appends in flight may still be committed."""
        self._producer.abort()

    def _collect_acks(self) -> None:
        while self._in_flight and (ack := self._in_flight[0].ack).done() and ack.exception() is None:
            _, self.position, changes, transactions, _ = self._in_flight.popleft()
            self.offset = max(self.offset, ack.result().next_offset)
            self._status.changes += changes
            self._status.transactions += transactions
            if not self.position.is_snapshot:
                self._status.acknowledged_lsn = self.position.lsn
        if not self._in_flight:
            self.on_idle()


def _get_idle_mark(head: HeadResult) -> IdleMark | None:
    try:
        return msgspec.convert(head.metadata.get(_METADATA_KEY), IdleMark)
    except msgspec.ValidationError:
        return None
