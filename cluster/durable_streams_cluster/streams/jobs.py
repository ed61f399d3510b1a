"""The last marker of a job, which HEAD requests and listings report (docs/reference/http.md#job-streams).

A marker is a small message that the producer ``$attempt`` appends by itself, or leaves as its lease's final message.
The command that appends a marker also stores a copy of it, so a listing cannot disagree with the stream. The copy
shares the key of the user metadata, which keeps it out of the ``StreamMeta`` that every append rewrites.
"""

import json
from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.common.formats import ADDED_AT_LEVEL, EncodedStruct
from durable_streams_cluster.streams.commands import Append, CompleteJobFork
from durable_streams_cluster.streams.metadata import ForkParent, StreamMeta, StreamRef
from durable_streams_cluster.streams.user_metadata import JobMarker
from durable_streams_cluster.streams.view import StreamView, current_user_metadata
from durable_streams_cluster.streams.writes import PutUserMetadata, Write

PRODUCER_ID = "$attempt"
INHERITANCE_LEVEL = ADDED_AT_LEVEL[CompleteJobFork.__name__]
"""The feature level from which a shard's new forks inherit a marker."""
MAX_MARKER_BYTES = 1024
MAX_REASON_LENGTH = 200
"""In characters. Even if all of them are escaped, the response to a HEAD request has less than 8 KiB of headers."""


class Marker(EncodedStruct, frozen=True):
    """A marker as it appears in the stream.

    A build treats a marker with an unknown field or status as an ordinary message. ``parse_marker`` must therefore do
    the same with an addition until ``Stamp.feature_level`` allows it. Otherwise, replicas store different markers.
    """

    attempt: Annotated[int, msgspec.Meta(ge=0, lt=2**53)] = msgspec.field(name="$attempt")
    status: Literal["running", "interrupted", "completed", "failed"]
    reason: Annotated[str, msgspec.Meta(max_length=MAX_REASON_LENGTH)] | None = None


_decode_marker = msgspec.json.Decoder(Marker).decode


def parse_marker(meta: StreamMeta, producer_id: str, body: bytes) -> Marker | None:
    """Return the marker that a producer's append consists of, if any."""
    if producer_id != PRODUCER_ID or len(body) > MAX_MARKER_BYTES or b'"status"' not in body or not meta.is_json:
        return None
    try:
        return _decode_marker(body)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def is_exempt_from_limits(meta: StreamMeta, command: Append) -> bool:
    """Return whether an append is the last marker of an attempt, which must be stored even if the stream is full.

    The excess is bounded: a stream is closed only once, and a full stream refuses a new lease with a final message.
    """
    if command.producer is None or parse_marker(meta, command.producer.id, command.body) is None:
        return False
    has_final_message = any(lease.producer_id == PRODUCER_ID and lease.final_message_bytes for lease in meta.leases)
    return command.close or (command.release_lease and has_final_message)


def store_marker(
    view: StreamView, ref: StreamRef, meta: StreamMeta, marker: Marker, position: int, pending: Sequence[Write]
) -> tuple[StreamMeta, Write]:
    """Return the new metadata, and the write that stores a copy of the marker at byte ``position``.

    ``pending`` holds the writes to this stream that ``view`` does not show yet.
    """
    values = [write.value for write in pending if type(write) is PutUserMetadata and write.value is not None]
    current = values[-1] if values else current_user_metadata(view, ref, meta)
    start = position
    if marker.status != "running" and current.job_marker is not None:
        start = current.job_marker.start
    value = replace(current, job_marker=JobMarker(marker.attempt, marker.status, marker.reason, start))
    return replace(meta, user_metadata_bytes=len(value.json)), PutUserMetadata(ref, value)


def find_inherited_marker(view: StreamView, parent: ForkParent) -> JobMarker | None:
    """Return the last marker of a fork's source on this shard, if it is known to precede the fork point.

    Only the position of a ``running`` marker is stored. Any other may be the source's last message.
    """
    source = view.meta(parent.ref)
    if source is None or source.deleted:
        return None
    marker = current_user_metadata(view, parent.ref, source).job_marker
    if marker is None:
        return None
    if marker.status == "running":
        return marker if marker.start < parent.fork_position else None
    return marker if parent.fork_position == source.tail else None


def format_marker(meta: StreamMeta, marker: JobMarker) -> str:
    """Return the public form of a stored marker, as compact ASCII JSON."""
    fields = {
        "attempt": marker.attempt,
        "status": marker.status,
        "reason": marker.reason,
        "startOffset": str(meta.offset_at(max(marker.start, meta.head))),
    }
    return json.dumps(fields, separators=(",", ":"))
