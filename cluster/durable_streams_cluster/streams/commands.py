"""What can happen to streams: the commands of the replicated log, as values.

A command says *what was asked*; time comes separately (``Stamp``), set once by the leader, so that every replica
decides alike. The numbers (``tag``) and the order of fields are the stored format (``storage.codecs``):
never reuse a tag, add fields only at the end and with a default.
"""

from typing import TypeGuard

import msgspec

from durable_streams_cluster.streams.offsets import Offset


class Stamp(msgspec.Struct, frozen=True, array_like=True):
    """The timestamps that the leader assigned to a log entry."""

    cluster_ms: int
    """Cluster time: milliseconds, monotone."""
    wall_ms: int
    """Unix milliseconds."""


class Fork(msgspec.Struct, frozen=True, array_like=True):
    """The fork headers of a PUT (PROTOCOL 4.2)."""

    source: str
    """Path of the source stream."""
    offset: Offset | None
    """None: the source's tail when the command is applied."""
    sub_offset: int
    """Messages (JSON) or bytes past ``offset``."""


class Branch(msgspec.Struct, frozen=True, array_like=True):
    """What a node found before it proposed a fork within an append."""

    stream: int
    """The source, by its number: another one may be at that path by now."""
    anchor: int
    """Where the append begins (bytes)."""
    cut: int
    """So many bytes of it are inherited; or why there is no such place (``forks.PAST``, ``forks.TOO_FAR``)."""


class Producer(msgspec.Struct, frozen=True, array_like=True):
    """The three producer headers (PROTOCOL 5.2.1)."""

    id: str
    epoch: int
    seq: int


class Create(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Create a stream or a fork, or confirm that it is there as asked."""

    path: str
    content_type: str | None
    """As asked; None means the default, or the source's."""
    ttl_s: int | None
    expires_at_ms: int | None
    closed: bool
    body: bytes
    """The first record, in stored form (JSON: messages joined by commas); empty for none."""
    fork: Fork | None
    default_ttl_s: int | None = None
    """What the stream's prefix gives when nobody asked for a lifetime, neither here nor for a fork's source."""
    max_bytes: int | None = None
    """The most the stream may hold, by its prefix."""
    owner: str | None = None
    """Whose account it is on; that of a stream that is there already stays as it is."""
    branch: Branch | None = None
    """Where ``fork`` begins, if that was looked for."""


class Append(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Append, close, or both at once. An empty ``body`` only closes."""

    path: str
    content_type: str | None
    body: bytes
    close: bool
    stream_seq: bytes | None
    producer: Producer | None
    if_match: Offset | None = None
    """Only if the stream's tail is here."""


class Delete(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Delete a stream; soft while it has forks."""

    path: str


class Touch(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A read renewed the stream's sliding window."""

    path: str
    stream_id: int


class Expire(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """End a stream whose deadline passed, unless it was touched after the leader looked (``touched_at``)."""

    path: str
    stream_id: int
    touched_at: int


class Rearm(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Move the stream's entry in the expiry index to its present deadline."""

    path: str
    stream_id: int


class Trim(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """Retention: forget what lies before position ``before`` (bytes), the end of an append."""

    path: str
    stream_id: int
    before: int


class Kept(msgspec.Struct, frozen=True, array_like=True):
    """What is left of an append."""

    end: int
    """Bytes; where the append ended."""
    body: bytes


class Compact(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Compaction (``compaction``): the next part of what is kept of a stream's beginning."""

    path: str
    stream_id: int
    draft: int
    """Of which draft it is the next part; 0: of a new one."""
    kept: tuple[Kept, ...]
    upto: int = 0
    """Bytes; it is the last part, and the draft stands for all before. 0: there is more to come; -1: it is given up."""
    stored_ms: int = 0
    """With the last part: all of it was stored before (cluster time)."""
    head: int = 0
    """With the last part, in bytes: deletions before were left out, so the stream begins here. 0: they had to stay; -1:
    there was none."""
    base: int = 0
    """The number of the base that all of it was read from, 0 for none: with another one there, nothing happens."""


Command = Create | Append | Delete | Touch | Expire | Rearm | Trim | Compact


def grows(command: Command) -> TypeGuard[Create | Append | Compact]:
    """Whether a command only takes room. The others give some back, or take next to none and must go on."""
    if isinstance(command, Append):
        return bool(command.body)
    return bool(command.kept) if isinstance(command, Compact) else isinstance(command, Create)
