"""Comparison of a create command with the stream that already exists at its path (PROTOCOL 5.1)."""

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.streams.leases import find_lease
from durable_streams_cluster.streams.metadata import (
    DEFAULT_CONTENT_TYPE,
    RequestedConfig,
    StreamMeta,
    StreamRef,
    content_types_match,
)
from durable_streams_cluster.streams.outcomes import ConfigMismatch
from durable_streams_cluster.streams.user_metadata import UserMetadata
from durable_streams_cluster.streams.view import StreamView, current_user_metadata


class StreamConfig(EncodedStruct, frozen=True):
    """The properties of a stream that a repeated create must match."""

    requested: RequestedConfig
    content_type: str
    closed: bool
    user_metadata: UserMetadata
    lease_duration_ms: int | None

    def find_mismatch(self, command: Create) -> ConfigMismatch | None:
        """Return the first difference between the command and the stream, if any."""
        differences = {
            "Content-Type": not self._matches_content_type(command),
            "Stream-TTL": command.ttl_s != self.requested.ttl_s,
            "Stream-Expires-At": command.expires_at_ms != self.requested.expires_at_ms,
            "Stream-Closed": command.closed != self.closed,
            "Stream-Forked-From": command.fork != self.requested.fork,
            "Stream-Metadata": command.user_metadata is not None
            and not self.user_metadata.matches_repeated_put(command.user_metadata),
            "Stream-Lease": command.lease is not None and command.lease.duration_ms != self.lease_duration_ms,
        }
        for field, differs in differences.items():
            if differs:
                return ConfigMismatch(field)
        return None

    def _matches_content_type(self, command: Create) -> bool:
        if command.content_type is None and command.fork is not None:
            return True
        return content_types_match(command.content_type or DEFAULT_CONTENT_TYPE, self.content_type)


def read_config(view: StreamView, ref: StreamRef, meta: StreamMeta) -> StreamConfig:
    """Return the configuration of a stream that is not deleted."""
    lease = find_lease(meta, None)
    return StreamConfig(
        requested=meta.requested,
        content_type=meta.content_type,
        closed=meta.closed,
        user_metadata=current_user_metadata(view, ref, meta),
        lease_duration_ms=lease.duration_ms if lease is not None else None,
    )
