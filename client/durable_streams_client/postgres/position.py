"""The position in the WAL that the connector stores in each stream, which lets it resume without duplicates."""

import contextlib
import hashlib
from typing import Any

import msgspec

from durable_streams_client.postgres.config import BOOKKEEPING_TYPE
from durable_streams_client.postgres.encoding import decode_events
from durable_streams_client.state.events import build_change
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset

MAX_POSITION_BYTES = 256
"""An upper bound for the size of a position event."""
WHOLE_TRANSACTION = 2**53 - 1
"""The ``change`` of a complete transaction. It is the largest integer that JavaScript can represent safely.

A later session may find more changes in the same transaction, because it syncs a table that was ignored before. It
must leave those to the table's snapshot, or the transaction would span two appends.
"""


class SyncPosition(msgspec.Struct, frozen=True):
    """The point up to which a stream contains the database's changes. It is the last event of each append.

    Attributes:
        epoch: The session that wrote the append.
        batch: The number of the append within that session.
        lsn: The commit record of the stream's last transaction.
        change: The number of the last ``pgoutput`` change of that transaction that the stream contains, or
            ``WHOLE_TRANSACTION``.
    """

    epoch: int
    batch: int
    lsn: int
    change: int


def position_key(main_stream: str) -> str:
    """Return the event key of a connector's positions. Connectors that share a tenant's stream have different keys."""
    return f"position-{hashlib.sha256(main_stream.encode()).hexdigest()[:8]}"


def encode_bookkeeping(key: str, value: Any) -> bytes:
    """Encode one of the connector's own records as a change event, which readers ignore because of its type."""
    return msgspec.json.encode(build_change("delete" if value is None else "upsert", BOOKKEEPING_TYPE, key, value))


async def read_position(stream: Stream, key: str, before: Offset) -> SyncPosition | None:
    """Read backward from ``before``, and return the last position, or None if the stream has none."""
    async for page in stream.read_backward(10, before=before):
        for event in reversed(decode_events(page.data.strip()[1:-1])):
            if (event.type, event.key) == (BOOKKEEPING_TYPE, key):
                with contextlib.suppress(msgspec.DecodeError):
                    return msgspec.json.decode(event.value, type=SyncPosition)
                return None
    return None


def parse_lsn(text: str) -> int:
    """Parse a WAL position such as ``0/16B3748``."""
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(lsn: int) -> str:
    """Format a WAL position as PostgreSQL does."""
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"
