"""Storage usage and quotas per owner.

An owner's usage is the sum over the metadata of its streams. It is updated incrementally with that metadata and is
never recomputed. Commands carry the quota, and the state machine compares it with the usage. A quota therefore holds
exactly, whichever writes are in flight on whichever nodes of this shard. The usage on other shards also comes with the
command, and is about a second old (``service.remote_usage``).

A fork is charged for all the data that its ancestors may have to keep because of it. The owner of a source stops paying
for data that it has deleted or trimmed. A fork therefore cannot hold another owner's quota, and every stored record is
still charged to some owner.
"""

from collections.abc import Callable

from msgspec.structs import replace

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.commands import AppendQuota, Quota
from durable_streams_cluster.streams.metadata import Lease, QuotaExemption, StreamMeta, StreamRef
from durable_streams_cluster.streams.outcomes import QuotaExceeded

LEASE_OVERHEAD_BYTES = 64
"""Nominal size of a stored writer lease, excluding its final message."""


class OwnerUsage(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The usage of one owner. Field order is the stored format: add fields only at the end and with a default."""

    streams: int = 0
    """Number of streams, excluding soft-deleted ones."""
    stored_bytes: int = 0
    """Own and inherited data, producer state, leases and user metadata."""

    def __add__(self, other: OwnerUsage) -> OwnerUsage:
        return OwnerUsage(self.streams + other.streams, self.stored_bytes + other.stored_bytes)

    def __sub__(self, other: OwnerUsage) -> OwnerUsage:
        return OwnerUsage(self.streams - other.streams, self.stored_bytes - other.stored_bytes)


ZERO_USAGE = OwnerUsage()


def stream_usage(meta: StreamMeta | None) -> OwnerUsage:
    """Return one stream's contribution to its owner's usage, which is zero if it is missing or soft-deleted."""
    if meta is None or meta.deleted:
        return ZERO_USAGE
    data_bytes = charged_data_bytes(meta)
    if meta.parent is not None:
        data_bytes += meta.parent.retained_bytes
    return OwnerUsage(1, data_bytes + meta.producer_bytes + meta.user_metadata_bytes + lease_bytes(meta.leases))


def charged_data_bytes(meta: StreamMeta) -> int:
    """Return the size of the stream's own data that counts against its owner's quota.

    Exempt bytes never add to it. The removal of data lowers it only once the stream is smaller than the charge, because
    the metadata does not record which bytes were exempt.
    """
    data_bytes = meta.own_data_bytes
    if meta.forks:  # The forks pay for the trimmed records that they keep.
        data_bytes -= meta.stored_bytes_upto(min(meta.head, meta.pinned_upto)) - meta.stored_bytes_upto(0)
    if (exemption := meta.exemption) is not None:
        return min(data_bytes, exemption.charged_bytes + meta.tail - exemption.end)
    return data_bytes


def record_exemption(meta: StreamMeta, size: int, exempt_bytes: int) -> StreamMeta:
    """Exempt ``exempt_bytes`` of the stream's next ``size`` bytes from the quota. The caller advances the tail."""
    charged_bytes = charged_data_bytes(meta) + size - exempt_bytes
    return replace(meta, exemption=QuotaExemption(meta.tail + size, charged_bytes))


def lease_bytes(leases: tuple[Lease, ...]) -> int:
    """Return the bytes that leases count against the owner's quota. This reserves space for their final messages."""
    return sum(LEASE_OVERHEAD_BYTES + lease.final_message_bytes for lease in leases)


def check_create(quota: Quota, usage: OwnerUsage, size_bytes: int) -> QuotaExceeded | None:
    """Return the rejection if a new stream would exceed the quota.

    Every stream counts as at least one byte here, so an owner at the storage quota cannot create even an empty one.
    """
    if quota.remote_streams:
        usage += OwnerUsage(quota.remote_streams, quota.remote_bytes)
    if quota.max_streams is not None and usage.streams >= quota.max_streams:
        return QuotaExceeded("streams", usage.streams, quota.max_streams)
    if quota.max_bytes is not None and usage.stored_bytes + max(1, size_bytes) > quota.max_bytes:
        return QuotaExceeded("bytes", usage.stored_bytes, quota.max_bytes)
    return None


def check_growth(
    quota: AppendQuota | None, ref: StreamRef, meta: StreamMeta, added_bytes: int, usage_of: Callable[[str], OwnerUsage]
) -> QuotaExceeded | None:
    """Return the rejection if the growth of a stream by ``added_bytes`` would exceed its owner's quota."""
    limit = append_limit(quota, ref, meta) if quota is not None else None
    if added_bytes <= 0 or limit is None or meta.owner is None:
        return None
    used = usage_of(meta.owner).stored_bytes + remote_bytes(quota, ref)
    return QuotaExceeded("bytes", used, limit) if used + added_bytes > limit else None


def remote_bytes(quota: AppendQuota | None, ref: StreamRef) -> int:
    """Return the bytes on other shards that count against ``append_limit``.

    The quota that was recorded at creation already excludes them.
    """
    return quota.remote_bytes if quota is not None and quota.stream_id == ref.id else 0


def append_limit(quota: AppendQuota, ref: StreamRef, meta: StreamMeta) -> int | None:
    """Return the storage quota in bytes that applies to an append to stream ``ref``, or None if it is unlimited.

    If the proposing node saw another stream or none, it may have looked up the wrong owner. The node had not applied
    the stream's creation yet, so the quota that was recorded at creation is recent and applies instead.
    """
    return quota.max_bytes if quota.stream_id == ref.id else meta.owner_quota_at_creation_bytes
