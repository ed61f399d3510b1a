"""Records of client operations and their responses, serialized as JSON lines.

The simulation and the tests of real processes write the same format, which ``checker.check`` verifies. The code that
records a history must follow these rules:

* Times are in seconds, come from one clock for all clients, and increase strictly (``Recorder.now``).
* Bodies are ``text/plain``, so that offsets count their bytes. Each body ends with a newline, and its first line occurs
  in no other body (``line``).
* A retried operation keeps one record: ``attempts`` counts the attempts and ``sent`` is the time of the first. Only
  producer appends and other idempotent operations may be retried. If a retry is rejected, an earlier attempt may still
  have been applied, so the outcome stays ``unknown``.
* ``unknown`` means that the operation may have been applied. ``rejected`` means that it certainly was not, and
  ``reason`` gives the cause.
* A fork's path is never reused, and a fork request always states its fork offset.
"""

import zlib
from collections.abc import Iterable, Iterator
from typing import Literal

import msgspec

START = f"{0:016d}_{0:016d}"
Kind = Literal["create", "append", "delete", "read", "live"]
Outcome = Literal["acked", "rejected", "unknown"]
RejectionReason = Literal["", "closed", "gone", "exists", "source", "gap", "fenced", "unavailable", "offset", "other"]
"""The reason for a rejection.

* ``gone``: the stream does not exist (404, 410).
* ``exists``: a different stream exists at the path.
* ``source``: the fork's source does not exist.
* ``gap``, ``fenced``: a producer's sequence gap or stale epoch.
* ``unavailable``: a temporary failure (429, 503, 507).
* ``offset``: the read offset is invalid or no longer retained.
"""


class Op(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One operation, or one delivery of a live read."""

    kind: Kind
    path: str
    client: str = ""
    """The client's name. A live reader keeps its name across connections."""
    node: str = ""
    """The node that received the first attempt. Used only in messages."""
    sent: float
    completed_at: float | None = None
    outcome: Outcome = "unknown"
    reason: RejectionReason = ""
    status: int = 0
    """HTTP status of the response; 0 if there was none, or the client does not record it."""
    body: str = ""
    """The data sent by a create or append, or received by a read or live delivery."""
    start: str = ""
    """Read and live: the requested offset. The start of the stream is recorded as ``START``."""
    next: str = ""
    """The ``Stream-Next-Offset`` of a successful response."""
    closes: bool = False
    """Create and append: whether the request closes the stream. An append without a body only closes it."""
    closed: bool = False
    """Read and live: whether the response reported the end of a closed stream."""
    up_to_date: bool = False
    """Read: whether the response reached the tail. Such a read is linearizable."""
    existed: bool = False
    """Create: whether the stream already existed (200 instead of 201)."""
    duplicate: bool = False
    """Producer append: whether the response reported a duplicate."""
    attempts: int = 1
    producer: tuple[str, int, int] | None = None
    """Producer ID, epoch and sequence number."""
    ttl_s: float | None = None
    source: str = ""
    at: str = ""
    """Create: the offset at which ``source`` is forked."""
    last: bool = False
    """Live: whether this is the final delivery, by which the reader must have received everything."""

    @property
    def writes(self) -> bool:
        """Whether the request carries a body."""
        return bool(self.body) and self.kind in ("create", "append")


def line(label: str, size: int = 0) -> str:
    """Return a line with a unique label, padding up to about ``size`` bytes, and a checksum."""
    body = f"{label}|{'.' * max(0, size - len(label) - 11)}"
    return f"{body}|{zlib.crc32(body.encode()):08x}\n"


def offset(text: str) -> tuple[int, int]:
    """Parse an offset into its generation and position."""
    generation, _, position = text.partition("_")
    return int(generation), int(position)


class Recorder:
    """A list of operations and a strictly increasing clock."""

    def __init__(self) -> None:
        self.ops: list[Op] = []
        self._last = 0.0

    def now(self, time_s: float) -> float:
        """Return ``time_s``, or a slightly later time if that is needed to keep times strictly increasing."""
        self._last = max(time_s, self._last + 1e-6)
        return self._last

    def add(self, op: Op) -> Op:
        """Record an operation when it starts. The caller fills in the response later."""
        self.ops.append(op)
        return op


def dump(ops: Iterable[Op]) -> bytes:
    """Encode operations as JSON lines."""
    return b"".join(msgspec.json.encode(op) + b"\n" for op in ops)


def load(lines: bytes) -> Iterator[Op]:
    """Decode operations from JSON lines."""
    return (msgspec.json.decode(encoded, type=Op) for encoded in lines.splitlines() if encoded)
