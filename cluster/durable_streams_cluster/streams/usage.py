"""Storage usage per owner.

An owner's usage is the sum over the metadata of its streams. It is updated incrementally with that metadata and is
never recomputed.
"""

from collections.abc import Iterable, Mapping

import msgspec

from durable_streams_cluster.streams.metadata import StreamMeta


class Account(msgspec.Struct, frozen=True, array_like=True):
    """The usage of one owner. Field order is the stored format: add fields only at the end and with a default."""

    streams: int = 0
    """Number of streams, including soft-deleted ones."""
    stored: int = 0
    """Retained bytes. Data that a fork inherits is charged to the owner of its source."""

    def __add__(self, other: "Account") -> "Account":
        return Account(self.streams + other.streams, self.stored + other.stored)

    def __sub__(self, other: "Account") -> "Account":
        return Account(self.streams - other.streams, self.stored - other.stored)


NOTHING = Account()


def share(meta: StreamMeta | None) -> Account:
    """Return one stream's contribution to its owner's usage, which is zero if ``meta`` is None."""
    return Account(1, meta.stored) if meta is not None else NOTHING


def changes(streams: Iterable[tuple[StreamMeta | None, StreamMeta | None]]) -> Mapping[str, Account]:
    """Return the change in usage by owner, given the (before, after) metadata of each changed stream."""
    added: dict[str, Account] = {}
    for before, after in streams:
        meta = after or before
        if meta is not None and meta.owner is not None:
            added[meta.owner] = added.get(meta.owner, NOTHING) + (share(after) - share(before))
    return added
