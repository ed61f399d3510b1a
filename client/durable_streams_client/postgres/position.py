"""The connector's position in the WAL, which it stores in the stream, and the rule for resuming from it."""

import contextlib
from dataclasses import dataclass
from typing import Any

import msgspec

from durable_streams_client.postgres.config import BOOKKEEPING_TYPE
from durable_streams_client.state.events import Change, build_change, parse_events
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset

MAX_POSITION_BYTES = 320
"""An upper bound for the size of a position event."""
_POSITION_KEY = "position"


class Position(msgspec.Struct, frozen=True, omit_defaults=True):
    """The point up to which the stream contains the database's changes. It is the last event of each append.

    Attributes:
        source: The identity of the WAL and the publication that ``lsn`` refers to.
        fingerprint: The catalog's fingerprint at the last snapshot. It is empty if another snapshot is due.
        lsn: The stream contains every transaction whose commit record starts before this position.
        changes: The number of ``pgoutput`` changes that it contains of the transaction that commits at ``lsn``.
        is_snapshot: Whether a snapshot is in progress. Replication cannot resume from such a position.
    """

    source: str
    fingerprint: str
    lsn: int
    changes: int = 0
    is_snapshot: bool = False

    def encode(self) -> bytes:
        """Encode the position as an event."""
        return encode_bookkeeping(_POSITION_KEY, self)


class IdleMark(msgspec.Struct, frozen=True):
    """A record in the stream's metadata that the WAL from ``position`` to ``lsn`` has no synced change."""

    position: Position
    lsn: int


@dataclass(frozen=True, slots=True)
class SourceState:
    """The state of the server that decides whether replication can resume.

    Attributes:
        source: The system identifier, the timeline and the publication's OID.
        wal_lsn: The end of the WAL.
        slot_lsn: The position that the slot has confirmed, or None if the slot is missing or invalidated.
    """

    source: str
    wal_lsn: int
    slot_lsn: int | None


def find_gap(position: Position, idle_mark: IdleMark | None, state: SourceState) -> str | None:
    """Return why the slot cannot continue the stream without a gap, or None if it can."""
    if position.is_snapshot:
        return "the previous snapshot was interrupted"
    if position.source != state.source:
        return "the database system, its timeline or the publication has changed"
    if state.slot_lsn is None:
        return "the replication slot is missing or invalidated"
    covered_lsn = idle_mark.lsn if idle_mark is not None and idle_mark.position == position else position.lsn
    if state.slot_lsn > covered_lsn:
        return "the replication slot is ahead of the stream"
    if position.lsn > state.wal_lsn:
        return "the stream is ahead of the database"
    return None


def encode_bookkeeping(key: str, value: Any) -> bytes:
    """Encode one of the connector's own records as a change event, which readers ignore because of its type."""
    return msgspec.json.encode(build_change("upsert", BOOKKEEPING_TYPE, key, value))


async def read_position(stream: Stream, before: Offset | None = None) -> Position | None:
    """Read backward from ``before`` or the tail, and return the last position, or None if the stream has none."""
    async for page in stream.read_backward(before=before):
        for event in reversed(parse_events(page.data)):
            if isinstance(event, Change) and (event.type, event.key) == (BOOKKEEPING_TYPE, _POSITION_KEY):
                with contextlib.suppress(msgspec.ValidationError):
                    return msgspec.convert(event.value, Position)
                return None  # Deleting the position requests a snapshot.
    return None


def parse_lsn(text: str) -> int:
    """Parse a WAL position such as ``0/16B3748``."""
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    """Format a WAL position as PostgreSQL does."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"
