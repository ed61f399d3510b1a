"""The control stream, in which a connector stores its checkpoint and the state of its tables and streams."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import msgspec

from durable_streams_client.errors import (
    DurableStreamError,
    OffsetMismatchError,
    PostgresSyncError,
    QuotaExceededError,
    RetentionGoneError,
    StreamNotFoundError,
)
from durable_streams_client.postgres.catalog import TableVersion
from durable_streams_client.postgres.position import encode_bookkeeping
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.tasks import SessionInterruptedError
from durable_streams_client.state.events import Change, parse_events
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START

COMPACTION_KEY = "compact-state"
"""The metadata key that enables state compaction. An offset as its value requests a compaction up to that offset."""
_EVENTS_PER_APPEND = 200


class SlotCheckpoint(msgspec.Struct, frozen=True):
    """The point from which replication resumes. The slot never advances beyond it.

    Attributes:
        source: The system identifier, the timeline and the publication's OID.
        server_start: The time at which the PostgreSQL server started.
        lsn: The streams contain every transaction whose commit record starts before this position.
        min_epoch: Positions from earlier sessions are obsolete, and may refer to a WAL that no longer exists.
    """

    source: str
    server_start: str
    lsn: int
    min_epoch: int


class TableState(msgspec.Struct, frozen=True):
    """The state of one event type.

    Attributes:
        version: The definition of the table, or None if it is no longer synced and its rows await their deletion.
        routes: The templates of the streams that may contain rows of this type.
        needs_snapshot: Whether the streams may differ from the table in a way that replication does not repair.
        needs_compaction: Whether the history of the streams may contain columns or rows that are now excluded.
        partitions_lsn: The WAL position at which the newest partitions were found empty.
    """

    version: TableVersion | None
    routes: tuple[str, ...]
    needs_snapshot: bool = True
    needs_compaction: bool = False
    partitions_lsn: int = 0


@dataclass(frozen=True, slots=True)
class SourceState:
    """The state of the server that decides whether replication can resume.

    Attributes:
        source: The same identity as in ``SlotCheckpoint``.
        server_start: The time at which the server started.
        wal_lsn: The end of the WAL.
        slot_lsn: The position that the slot has confirmed, or None if the slot is missing or invalidated.
    """

    source: str
    server_start: str
    wal_lsn: int
    slot_lsn: int | None


def find_gap(checkpoint: SlotCheckpoint | None, state: SourceState) -> str | None:
    """Return why the slot cannot continue from the checkpoint, or None if it can."""
    if checkpoint is None:
        return "the control stream has no checkpoint"
    if checkpoint.source != state.source:
        return "the database system, its timeline or the publication has changed"
    if state.slot_lsn is None:
        return "the replication slot is missing or invalidated"
    if state.slot_lsn > checkpoint.lsn:
        return "the replication slot is ahead of the streams"
    if checkpoint.lsn > state.wal_lsn:
        return "the streams are ahead of the database"
    return None


class ControlStream:
    """The rows of the control stream. The setters change them in memory, and ``save`` appends the changes in order.

    Every append is conditional on the tail offset. An append by anyone else, such as a connector that takes over or a
    repair request, therefore ends the session with ``SessionInterruptedError``.

    Attributes:
        epoch: The number of the latest session.
        checkpoint: The last checkpoint, or None if there is none.
        tables: The state of each event type.
        streams: The path of each stream that may have been written, and whether changes for it have been discarded.
        repairs: The event types for which ``postgres verify`` has requested a snapshot that is not complete.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._offset = START
        self._unsaved: dict[str, bytes] = {}
        self._lock = asyncio.Lock()
        self.epoch = 0
        self.checkpoint: SlotCheckpoint | None = None
        self.tables: dict[str, TableState] = {}
        self.streams: dict[str, bool] = {}
        self.repairs: set[str] = set()

    async def load(self) -> None:
        """Read the events that were appended since the last call. A missing stream counts as an empty one."""
        with self._translate_errors(), contextlib.suppress(StreamNotFoundError):
            while True:
                page = await self._stream.read(self._offset)
                for event in parse_events(page.data):
                    if isinstance(event, Change):
                        self._apply(event.key, event.value)
                self._offset = page.next_offset
                if page.up_to_date:
                    return

    async def claim(self, min_epoch: int) -> None:
        """Start a new session, which ends the previous one. Create the stream if necessary."""
        if self._offset == START:
            with self._translate_errors():
                created = await self._stream.create(metadata={COMPACTION_KEY: True})
            if created.existed:
                raise SessionInterruptedError("another connector has created the control stream")
            self._offset = created.next_offset
        self._set("epoch", {"number": max(min_epoch, self.epoch + 1)})
        await self.save()

    def set_checkpoint(self, checkpoint: SlotCheckpoint) -> None:
        """Replace the checkpoint."""
        if checkpoint != self.checkpoint:
            self._set("checkpoint", checkpoint)

    def set_table(self, event_type: str, state: TableState | None) -> None:
        """Replace the state of an event type. None removes it."""
        if state != self.tables.get(event_type):
            self._set(f"table/{event_type}", state)

    def set_stream(self, path: str, *, has_gap: bool) -> None:
        """Register a stream, and record whether changes for it have been discarded."""
        if has_gap != self.streams.get(path):
            self._set(f"stream/{path}", {"has_gap": has_gap})

    def set_repair(self, event_type: str, *, is_requested: bool) -> None:
        """Add or remove a request for a snapshot."""
        self._set(f"repair/{event_type}", {} if is_requested else None)

    def find_streams(self, event_type: str, *, has_gap: bool = False) -> list[str]:
        """Return the paths of the streams that may contain rows of an event type: the writable ones, or the others."""
        routes = [Route(template) for template in self.tables[event_type].routes]
        paths = [path for path, stream_has_gap in self.streams.items() if stream_has_gap == has_gap]
        return [path for path in paths if any(route.matches(path) for route in routes)]

    async def save(self) -> None:
        """Append the unsaved changes. Concurrent callers share an append."""
        async with self._lock:
            while events := dict(islice(self._unsaved.items(), _EVENTS_PER_APPEND)):
                with self._translate_errors():
                    result = await self._stream.append(b"[%b]" % b",".join(events.values()), if_match=self._offset)
                self._offset = result.next_offset
                for key, event in events.items():
                    if self._unsaved[key] is event:
                        del self._unsaved[key]

    async def check(self) -> None:
        """Raise SessionInterruptedError if anyone else has changed the stream."""
        async with self._lock:
            with self._translate_errors():
                if (await self._stream.head()).offset != self._offset:
                    raise SessionInterruptedError("another process has changed the control stream")

    def _set(self, key: str, value: object) -> None:
        self._apply(key, msgspec.to_builtins(value))
        # A checkpoint must never be stored before the changes that precede it, so it stays at the end.
        self._unsaved[key] = encode_bookkeeping(key, value)
        if "checkpoint" in self._unsaved:
            self._unsaved["checkpoint"] = self._unsaved.pop("checkpoint")

    def _apply(self, key: str, value: Any) -> None:
        kind, _, name = key.partition("/")
        if kind == "epoch":
            self.epoch = value["number"]
        elif kind == "checkpoint":
            self.checkpoint = msgspec.convert(value, SlotCheckpoint)
        elif kind == "stream":
            self.streams[name] = value["has_gap"]
        elif kind == "table" and value is None:
            self.tables.pop(name, None)
        elif kind == "table":
            self.tables[name] = msgspec.convert(value, TableState)
        elif kind == "repair" and value is None:
            self.repairs.discard(name)
        elif kind == "repair":
            self.repairs.add(name)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Replace the errors of requests, so that callers do not attribute them to a tenant's stream."""
        try:
            yield
        except OffsetMismatchError, RetentionGoneError, StreamNotFoundError:
            raise SessionInterruptedError("another process has changed the control stream") from None
        except DurableStreamError as error:
            message = f"cannot use the control stream {self._stream.path!r}: {error}"
            is_transient = error.retryable or error.maybe_applied or isinstance(error, QuotaExceededError)
            if is_transient:
                raise SessionInterruptedError(message) from None
            raise PostgresSyncError(message) from None
