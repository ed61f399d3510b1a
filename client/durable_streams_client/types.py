"""What is asked for and what comes back, as values."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Literal

Offset = str
"""A place in a stream, as the server gave it out: opaque, and in the order of the stream when compared as text."""

START: Offset = "-1"
"""Where what is kept of a stream begins."""
NOW: Offset = "now"
"""Where it ends: only what comes is read."""

Token = str | Callable[[], str]
"""Who a client is. A function is asked before each call, for tokens that end: it must not wait for anything."""


@dataclass(frozen=True, slots=True)
class CreateResult:
    """What is there after a create."""

    existed: bool
    """It was there before, as asked."""
    content_type: str
    next_offset: Offset
    """Where it ends."""
    closed: bool
    ttl_s: int | None
    """Seconds after the last append or read at which it ends; None: never by that."""
    expires_at_ms: int | None
    """When it ends, in Unix milliseconds; None: never by that."""
    resent: bool = False
    """It was sent more than once: if it existed, that may be by the sending whose answer was lost, or by others, who
    gave it another content."""


@dataclass(frozen=True, slots=True)
class AppendResult:
    """An append that is stored, durably on a majority of the voters."""

    next_offset: Offset
    """Where it ends; of a duplicate, where the original did, and empty if the server does not say so."""
    closed: bool = False
    """The stream takes no more."""
    duplicate: bool = False
    """This batch of the producer was stored before."""
    resent: bool = False
    """It was sent more than once: what was stored before may be of the sending whose answer was lost."""
    producer_epoch: int | None = None
    """Of a producer: the newest batch of it that is stored, by its epoch"""
    producer_seq: int | None = None
    """and its number there."""


@dataclass(frozen=True, slots=True)
class HeadResult:
    """What is known of a stream besides its data."""

    content_type: str
    offset: Offset
    """Where it ends."""
    first_offset: Offset
    """Where what is kept of it begins; empty over HTTP when that is the start."""
    closed: bool
    ttl_s: int | None
    expires_at_ms: int | None


@dataclass(frozen=True, slots=True)
class ListedStream:
    """One stream of a list."""

    path: str
    content_type: str
    first_offset: Offset
    next_offset: Offset
    closed: bool
    ttl_s: int | None
    expires_at_ms: int | None


@dataclass(frozen=True, slots=True)
class Page:
    """Whole appends, in order."""

    bodies: tuple[bytes, ...]
    """One for each append; of a JSON stream, its messages with a comma between each two. Over HTTP all are one."""
    offset: Offset
    """Where the first one begins."""
    next_offset: Offset
    """Where the last one ends: from here a reader goes on."""
    up_to_date: bool
    """Nothing more was there."""
    closed: bool
    """The stream is closed, and this is its end."""
    content_type: str
    lag_bytes: int | None = None
    """Bytes of the stream behind this page, when it was made; None: not known (over HTTP, unless up to date)."""
    stream: str = ""
    """Names the stream for ever, so that another one at the same path is told from it; empty over HTTP."""
    ttl_s: int | None = None
    """As of ``CreateResult``; None over HTTP, too."""
    expires_at_ms: int | None = None
    """As of ``CreateResult``; None over HTTP, too."""
    after_cr: bool = False
    """Of text: the append before ends with a carriage return, and the first one here begins with a line feed: one line
    end. Not told over HTTP."""
    eras: tuple[Offset, ...] = ()
    """Of JSON, for gateways: where each generation of offsets begins that an append here has. Not told over HTTP."""
    compacted_bytes: int = 0
    """Before this place of the stream, changes may be left out that later ones made void. Not told over HTTP."""
    ends: tuple[int, ...] = ()
    """Where each append ends, in bytes, if the page begins before that place: it does not follow from their lengths."""

    @property
    def is_json(self) -> bool:
        """Whether the stream is one of JSON messages."""
        return is_json(self.content_type)

    @property
    def data(self) -> bytes:
        """All of them; of a JSON stream, a JSON array of the messages. Joined each time it is asked for."""
        if self.is_json:
            return b"[" + b",".join(self.bodies) + b"]"
        return self.bodies[0] if len(self.bodies) == 1 else b"".join(self.bodies)

    def text(self, encoding: str = "utf-8") -> str:
        """The data as text. Raises UnicodeDecodeError; a stream of text may have one character in two appends."""
        return self.data.decode(encoding)

    def json(self) -> list[Any]:
        """The messages. Raises ValueError when it is no JSON stream."""
        if not self.is_json:
            raise ValueError(f"a stream of {self.content_type} has no JSON messages")
        messages: list[Any] = json.loads(self.data)
        return messages


@dataclass(frozen=True, slots=True)
class Fork:
    """Of which stream one is made, and where it parts from it."""

    source: str
    """Its path."""
    offset: Offset | None = None
    """None: at its end."""
    sub_offset: int = 0
    """So many messages (JSON) or bytes behind ``offset``."""


@dataclass(frozen=True, slots=True)
class ProducerBatch:
    """The place of one append among those of a producer (PROTOCOL 5.2.1)."""

    id: str
    epoch: int
    seq: int


@dataclass(frozen=True, slots=True)
class CreateRequest:
    """A stream that is to be there."""

    path: str
    content_type: str | None = None
    ttl_s: int | None = None
    expires_at_ms: int | None = None
    closed: bool = False
    body: bytes = b""
    fork: Fork | None = None
    owner: str = ""
    """For whom a gateway asks."""


@dataclass(frozen=True, slots=True)
class AppendRequest:
    """An append, a close, or both."""

    path: str
    body: bytes = b""
    content_type: str | None = None
    close: bool = False
    stream_seq: bytes | None = None
    producer: ProducerBatch | None = None
    if_match: Offset | None = None

    @property
    def is_idempotent(self) -> bool:
        """Whether it may be sent again when nobody knows what became of it."""
        return self.producer is not None or not self.body


@dataclass(frozen=True, slots=True)
class DeleteRequest:
    """A stream that is to be gone."""

    path: str


SubscriptionType = Literal["webhook", "pull-wake"]
DEFAULT_LEASE_MS = 30_000


@dataclass(frozen=True, slots=True)
class SubscriptionSpec:
    """The requested configuration of a subscription (PROTOCOL 6.2). See ``Subscription.create``."""

    type: SubscriptionType
    pattern: str | None = None
    streams: tuple[str, ...] = ()
    webhook: str | None = None
    wake_stream: str | None = None
    lease_ttl_ms: int = DEFAULT_LEASE_MS
    description: str | None = None


@dataclass(frozen=True, slots=True)
class LinkedStream:
    """A stream that belongs to a subscription."""

    path: str
    explicit: bool
    """Whether it was linked by path and not only matched by the pattern."""
    offset: Offset
    """Everything before this offset is acknowledged."""


@dataclass(frozen=True, slots=True)
class PendingStream(LinkedStream):
    """A linked stream that has unacknowledged data."""

    tail: Offset
    """The stream's tail at the time of the claim."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionInfo:
    """The configuration and current state of a subscription (PROTOCOL 6.3).

    Listings omit ``streams``, ``jwks_url`` and ``signing_key_id``.
    """

    id: str
    type: SubscriptionType
    status: Literal["active", "failed"]
    """``failed`` if the last attempt to deliver a wake failed. The server keeps retrying."""
    pattern: str | None
    streams: tuple[LinkedStream, ...]
    webhook: str | None
    """The webhook URL. It may be a secret, so only the owner and administrators receive it."""
    jwks_url: str | None
    """The URL of the keys that verify webhook signatures."""
    wake_stream: str | None
    lease_s: float
    description: str | None
    pending: bool
    """Whether any stream has unacknowledged data."""
    holder: str | None
    """The worker that holds the lease."""
    generation: int
    """The generation of the latest wake."""
    created_at_ms: int
    """Unix time."""
    signing_key_id: str | None
    """The key that currently signs webhook requests."""


@dataclass(frozen=True, slots=True)
class LeaseRef:
    """Identifies a lease. The worker token proves that the caller holds it."""

    subscription: str
    wake_id: str
    generation: int
    token: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class LeaseGrant:
    """A lease and the work that it covers."""

    lease: LeaseRef
    streams: tuple[PendingStream, ...]
    lease_s: float


@dataclass(frozen=True, slots=True)
class StreamAck:
    """Acknowledges all data of a stream before an offset."""

    path: str
    offset: Offset


@dataclass(frozen=True, slots=True)
class SigningKey:
    """A raw Ed25519 public key that verifies webhook signatures (PROTOCOL 6.5)."""

    id: str
    public_key: bytes


@dataclass(frozen=True, slots=True)
class OnBehalfOf:
    """The principal for which a request is made."""

    scopes: tuple[str, ...]
    owner: str | None
    """The principal's name, which owns the subscriptions that it creates."""


@dataclass(frozen=True, slots=True)
class CallOptions:
    """Options of one subscription operation. HTTP supports only ``timeout_s``; see subscriptions.proto for the rest."""

    timeout_s: float
    idempotency_key: str = ""
    on_behalf_of: OnBehalfOf | None = None
    base_url: str = ""


@lru_cache(maxsize=256)
def is_json(content_type: str) -> bool:
    """Whether a stream of this type is one of JSON messages (PROTOCOL 9.1)."""
    return content_type.partition(";")[0].strip().lower() == "application/json"
