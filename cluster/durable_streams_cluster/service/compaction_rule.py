"""Selection of the streams that state compaction applies to, by prefix policy or by user metadata."""

from typing import NamedTuple

from durable_streams_cluster.common.limits import KIB, RESERVED_PREFIX
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.user_metadata import parse_compaction_request
from durable_streams_cluster.streams.view import StreamView, current_user_metadata

DEFAULT_MIN_BYTES = 64 * KIB
"""Growth that triggers the compaction of a stream that has no ``compact-state`` policy."""


class CompactionRule(NamedTuple):
    """The conditions under which a state stream is compacted."""

    min_bytes: int
    """The least growth that triggers a compaction."""
    requested_upto: int = 0
    """The byte position before which events must be compacted, whatever their size and age."""


def find_compaction_rule(
    view: StreamView, policies: Policies, ref: StreamRef, meta: StreamMeta
) -> CompactionRule | None:
    """Return the stream's rule, or None if neither its policy nor its user metadata enables state compaction."""
    policy = policies.for_path(meta.path)
    offset = None
    # Compaction renews the age of the data that it keeps, so the metadata could otherwise defeat a retention policy.
    if (
        meta.user_metadata_bytes
        and meta.is_json
        and not (policy.has_retention or meta.path.startswith(RESERVED_PREFIX))
    ):
        offset = parse_compaction_request(current_user_metadata(view, ref, meta).json)
    if offset is None:
        return None if policy.compact_state is None else CompactionRule(policy.compact_state)
    is_own_offset = offset.position <= meta.tail and meta.offset_at(offset.position) == offset
    min_bytes = DEFAULT_MIN_BYTES if policy.compact_state is None else policy.compact_state
    return CompactionRule(min_bytes, offset.position if is_own_offset else 0)
