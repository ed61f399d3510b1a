"""The indexes of the streams that need a background task, so that no task has to visit all streams."""

from enum import IntEnum

from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.streams import offloading, packing
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.user_metadata import UserMetadata, parse_compaction_request
from durable_streams_cluster.streams.view import StreamView


class TaskIndex(IntEnum):
    """An index of streams. The values are part of the stored format."""

    UNPACKED = 1
    """The streams that have enough records to pack."""
    LOCAL = 2
    """The streams that have enough data to move to a bucket, whether or not there is one."""
    DRAFT = 3
    """The streams that have an unfinished compaction."""
    STATE = 4
    """The streams whose user metadata enables state compaction."""


def indexes_of(meta: StreamMeta | None) -> list[TaskIndex]:
    """Return the indexes that a stream belongs to because of its metadata."""
    indexes: list[TaskIndex] = []
    if meta is None:
        return indexes
    if meta.draft is not None:
        indexes.append(TaskIndex.DRAFT)
    min_bytes = packing.MIN_PACK_BYTES
    if meta.tail < min_bytes or meta.path.startswith(RESERVED_PREFIX):
        return indexes
    if packing.is_packable(meta, min_bytes):
        indexes.append(TaskIndex.UNPACKED)
    if meta.tail - offloading.offload_start(meta) >= min_bytes:
        indexes.append(TaskIndex.LOCAL)
    return indexes


def may_join_index(stored: StreamView, ref: StreamRef, after: StreamMeta) -> bool:
    """Return whether appends may have added a stream to an index. This is much faster than ``indexes_of``."""
    min_bytes = packing.MIN_PACK_BYTES
    if after.tail < min_bytes:
        return False
    before = stored.meta(ref)
    if before is None or before.freed or before.gaps or before.parent or before.compacted_prefix:
        return True
    return before.tail - before.packed_upto < min_bytes


def indexes_of_metadata(user_metadata: UserMetadata | None) -> list[TaskIndex]:
    """Return the indexes that a stream belongs to because of its user metadata."""
    if user_metadata is None or parse_compaction_request(user_metadata.json) is None:
        return []
    return [TaskIndex.STATE]
