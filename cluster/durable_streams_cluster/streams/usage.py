"""What the streams of one owner take together. Pure.

An account is the sum over what is known of its owner's streams, and is changed with them: it is never counted anew.
"""

from collections.abc import Iterable, Mapping

import msgspec

from durable_streams_cluster.streams.metadata import StreamMeta


class Account(msgspec.Struct, frozen=True, array_like=True):
    """Of one owner. The order of fields is the stored format: add only at the end, with a default."""

    streams: int = 0
    """Also those that are deleted, but that forks need."""
    stored: int = 0
    """Bytes of appends to them that are kept; what a fork has of its source is the source's."""

    def __add__(self, other: "Account") -> "Account":
        return Account(self.streams + other.streams, self.stored + other.stored)

    def __sub__(self, other: "Account") -> "Account":
        return Account(self.streams - other.streams, self.stored - other.stored)


NOTHING = Account()


def share(meta: StreamMeta | None) -> Account:
    """What one stream adds to its owner's account; None: it is not there."""
    return Account(1, meta.stored) if meta is not None else NOTHING


def changes(streams: Iterable[tuple[StreamMeta | None, StreamMeta | None]]) -> Mapping[str, Account]:
    """What is to be added, by owner, when each of these streams becomes what is the second of the two."""
    added: dict[str, Account] = {}
    for before, after in streams:
        meta = after or before
        if meta is not None and meta.owner is not None:
            added[meta.owner] = added.get(meta.owner, NOTHING) + (share(after) - share(before))
    return added
