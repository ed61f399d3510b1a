"""The part of ``durable-streams migrate`` that updates the lifetime and user metadata of an existing copy.

No run records what it has copied. So if a copy has a longer lifetime or an additional key, the command cannot tell
whether the source has changed, or whether someone has kept the copy. It then changes neither property.
"""

import math
from datetime import UTC, datetime

from durable_streams_client import errors
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import HeadResult


async def copy_properties(target: Stream, source: HeadResult, *, force: bool) -> bool:
    """Give the target the source's lifetime and metadata. Return False if the target keeps its own.

    With ``force``, also shorten the lifetime and remove keys.
    """
    if not source.metadata_version:  # Only this project's servers report one, and can change these properties.
        return True
    copy = await target.head()
    has_additional_keys = bool(copy.metadata.keys() - source.metadata.keys())
    if not force and (has_additional_keys or expires_after(copy, source)):
        return False
    metadata = source.metadata_json.encode()
    try:
        if (copy.ttl_s, copy.expires_at_ms) != (source.ttl_s, source.expires_at_ms):
            await target.set_lifetime(
                ttl_s=source.ttl_s,
                expires_at_ms=source.expires_at_ms,
                never=source.ttl_s is None and source.expires_at_ms is None,
                metadata=metadata,
                if_match=copy.metadata_version,
                expected_stream_id=copy.stream_id,
            )
        elif copy.metadata_json != source.metadata_json:
            await target.replace_metadata(metadata, if_match=copy.metadata_version)  # This needs no delete scope.
    except errors.DurableStreamError as error:
        error.add_note("cannot give the target the source's lifetime and metadata")
        raise
    return True


def expires_after(stream: HeadResult, other: HeadResult) -> bool:
    """Return whether ``stream`` expires after ``other``, if both stay idle after a renewal."""
    now_ms = datetime.now(UTC).timestamp() * 1000
    return _compute_deadline_ms(stream, now_ms) > _compute_deadline_ms(other, now_ms)


def is_past_expiry_time(stream: HeadResult) -> bool:
    """Return whether the stream has a fixed expiry time that has passed."""
    return stream.expires_at_ms is not None and stream.expires_at_ms <= datetime.now(UTC).timestamp() * 1000


def _compute_deadline_ms(stream: HeadResult, now_ms: float) -> float:
    if stream.expires_at_ms is not None:
        return stream.expires_at_ms
    if stream.ttl_s is not None:
        return now_ms + stream.ttl_s * 1000
    return math.inf
