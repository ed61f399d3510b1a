"""The descriptions of a stream that HEAD requests and listings return."""

from msgspec.structs import asdict, replace

from durable_streams_cluster.api.interface import ListedStream, StreamInfo
from durable_streams_cluster.streams.jobs import format_marker
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef, format_stream_id
from durable_streams_cluster.streams.read import readable_bytes
from durable_streams_cluster.streams.repeated_create import read_config
from durable_streams_cluster.streams.view import StreamView

ROW_OVERHEAD_BYTES = 400
"""The encoded size of a listed stream's field names, offsets, times and numbers."""


def describe_stream(view: StreamView, ref: StreamRef, meta: StreamMeta) -> StreamInfo:
    """Return the result of a HEAD request. May raise ``StorageError``."""
    config = read_config(view, ref, meta)
    marker = config.user_metadata.job_marker
    return StreamInfo(
        path=meta.path,
        stream_id=format_stream_id(ref, meta),
        content_type=meta.content_type,
        first_offset=meta.head_offset,
        next_offset=meta.tail_offset,
        closed=meta.closed,
        ttl_s=meta.ttl_s,
        expires_at_ms=meta.expires_at_ms,
        user_metadata=config.user_metadata.json,
        metadata_version=config.user_metadata.version(ref),
        lease_duration_ms=config.lease_duration_ms,
        lease_expired=meta.lease_expired,
        config=config,
        job_marker=format_marker(meta, marker) if marker is not None else None,
    )


def describe_listed_stream(view: StreamView, ref: StreamRef, meta: StreamMeta) -> ListedStream:
    """Return a stream's row in a listing. May raise ``StorageError``."""
    group = view.group_state()
    info = replace(describe_stream(view, ref, meta), config=None)
    return ListedStream(
        **asdict(info),
        created_at_ms=meta.created_wall_ms,
        last_append_at_ms=None if meta.awaits_first_append else meta.appended_wall_ms,
        size_bytes=readable_bytes(view, ref, meta),
        forked_from=meta.parent.path if meta.parent is not None else None,
        fork_offset=meta.offset_at(meta.parent.fork_position) if meta.parent is not None else None,
        fork_count=meta.forks,
        shard=group.shard if group.shard_count > 1 else None,
    )


def estimate_row_bytes(stream: ListedStream) -> int:
    """Return the approximate encoded size of a stream in a listing."""
    path_bytes = len(stream.path.encode()) + len((stream.forked_from or "").encode())
    metadata_bytes = len(stream.user_metadata) + len(stream.job_marker or "")
    return ROW_OVERHEAD_BYTES + path_bytes + len(stream.content_type) + metadata_bytes
