"""A subscription, and what its log is made of. Pure.

The log is a stream of JSON that no client reads. Each message says what is other than before, and the newest counts: so
it may be read from any place on, and some of it twice.
"""

from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

import msgspec

from durable_streams_client.types import PendingStream
from durable_streams_cluster.features.subscriptions.leases import Lease

NEVER_ACKED = "-1"
"""The acknowledged offset of a stream of which nothing is processed yet (PROTOCOL 8)."""


class Wanted(msgspec.Struct, frozen=True, omit_defaults=True):
    """What was asked for, in one form: two subscriptions are the same if these are (PROTOCOL 6.2)."""

    type: Literal["webhook", "pull-wake"]
    pattern: str | None = None
    streams: tuple[str, ...] = ()
    """Sorted."""
    webhook: str | None = None
    """URL."""
    wake_stream: str | None = None
    lease_ttl_ms: int = 30_000
    description: str | None = None


class Made(msgspec.Struct, frozen=True, omit_defaults=True):
    """What never changes."""

    wanted: Wanted
    at_ms: int
    """Unix."""
    url: str
    """Where streams are, as whoever made it sees them: ``https://HOST/v1/stream``."""
    owner: str | None = None
    """Who may change it, where it is known who asks."""


class Link(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How much of a stream is done."""

    stream: int
    """Its number: another one at the same path begins anew. 0: there was none yet."""
    acked: int
    """Bytes."""
    explicit: bool = False
    """It was named, and not found by the pattern."""


class Linked(NamedTuple):
    """A linked stream and the subscription's progress in it."""

    path: str
    explicit: bool
    acked: str
    """The acknowledged offset."""
    tail: str
    """The tail offset, or empty if the stream does not exist."""
    link: Link
    """The link that would acknowledge everything up to the tail."""

    @property
    def is_pending(self) -> bool:
        """Whether the stream has unacknowledged data."""
        return self.link.acked > 0 and self.tail != self.acked

    def to_pending(self) -> PendingStream:
        """Return the part that a worker receives."""
        return PendingStream(self.path, self.explicit, self.acked, self.tail)


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """One message."""

    anew: bool = False
    """What was said before counts no more."""
    made: Made | None = None
    """With this, the subscription is there."""
    lease: Lease | None = None
    links: dict[str, Link | None] = {}
    """By path; None: there is none any more."""
    by: str = ""
    """Chosen at random by who wrote it: he finds it, if he was not told whether it was written."""


PART = 2_000
"""Links of a message, where there are many."""

encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[Change]).decode


def decode(body: bytes) -> list[Change]:
    """What an append holds. Raises ValueError: it is none of a subscription's log."""
    return _decode(b"[%b]" % body)


def whole(made: Made, lease: Lease, links: Mapping[str, Link | None], by: str = "") -> Iterator[Change]:
    """All of a subscription, in messages of which none is large. It is there with the last one."""
    paths = list(links)
    for begin in range(0, max(len(paths), 1), PART):
        part = {path: links[path] for path in paths[begin : begin + PART]}
        is_last = begin + PART >= len(paths)
        yield Change(begin == 0, made if is_last else None, lease if is_last else None, part, by)


class Subscription:
    """What the changes so far come to."""

    __slots__ = ("id", "lease", "links", "made")

    def __init__(self, name: str) -> None:
        self.id = name
        self.made: Made | None = None
        """None: it is not there yet."""
        self.lease = Lease()
        self.links: dict[str, Link] = {}

    def take(self, change: Change) -> None:
        """What comes next in its log."""
        if change.anew:
            self.made, self.lease, self.links = None, Lease(), {}
        self.made = change.made or self.made
        self.lease = change.lease or self.lease
        for path, link in change.links.items():
            if link is None:
                self.links.pop(path, None)
            else:
                self.links[path] = link
