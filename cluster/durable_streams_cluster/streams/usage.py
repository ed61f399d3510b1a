"""Storage usage per owner.

An owner's usage is the sum over the metadata of its streams. It is updated incrementally with that metadata and is
never recomputed.
"""

from collections.abc import Iterable, Mapping

import msgspec

from durable_streams_cluster.streams.metadata import StreamMeta


class OwnerUsage(msgspec.Struct, frozen=True, array_like=True):
    """The usage of one owner. Field order is the stored format: add fields only at the end and with a default."""

    streams: int = 0
    """Number of streams, including soft-deleted ones."""
    stored_bytes: int = 0
    """Retained bytes. Data that a fork inherits is charged to the owner of its source."""

    def __add__(self, other: "OwnerUsage") -> "OwnerUsage":
        return OwnerUsage(self.streams + other.streams, self.stored_bytes + other.stored_bytes)

    def __sub__(self, other: "OwnerUsage") -> "OwnerUsage":
        return OwnerUsage(self.streams - other.streams, self.stored_bytes - other.stored_bytes)


ZERO_USAGE = OwnerUsage()


def stream_usage(meta: StreamMeta | None) -> OwnerUsage:
    """Return one stream's contribution to its owner's usage, which is zero if ``meta`` is None."""
    return OwnerUsage(1, meta.stored_bytes) if meta is not None else ZERO_USAGE


def usage_deltas(streams: Iterable[tuple[StreamMeta | None, StreamMeta | None]]) -> Mapping[str, OwnerUsage]:
    """Return the change in usage by owner, given the (before, after) metadata of each changed stream."""
    deltas: dict[str, OwnerUsage] = {}
    for before, after in streams:
        meta = after or before
        if meta is not None and meta.owner is not None:
            deltas[meta.owner] = deltas.get(meta.owner, ZERO_USAGE) + (stream_usage(after) - stream_usage(before))
    return deltas
