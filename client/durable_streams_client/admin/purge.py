"""The progress of a purge, derived from the status of the members."""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from durable_streams_proto.v1.admin_pb2 import PurgeResponse, StatusResponse


class PurgeProgress(NamedTuple):
    """The progress of a purge on one member."""

    member: str
    """The node's name. With several shards, it includes the shard, as in ``n1 (shard 2)``."""
    state: Literal["running", "done", "failed"]
    """A member has ``failed`` while it is unreachable or its shard has no leader."""
    detail: str = ""
    """The current step, or the reason for the failure."""


def describe_progress(purge: PurgeResponse, status: StatusResponse) -> Iterator[PurgeProgress]:
    """Yield the progress of every member of every shard."""
    for requested, shard in zip(purge.shards, status.shards or [status], strict=True):
        suffix = f" (shard {shard.shard})" if status.shards else ""
        if not shard.members:
            yield PurgeProgress(f"all members{suffix}", "failed", shard.error)
        for row in shard.members:
            name = row.member.node + suffix
            erasure = row.report.erasure
            if not row.reachable:
                yield PurgeProgress(name, "failed", f"unreachable: {row.error}")
            elif not requested.number:
                yield PurgeProgress(name, "failed", f"the purge was not confirmed: {requested.error}")
            elif erasure.completed_purge >= requested.number:
                yield PurgeProgress(name, "done")
            elif not row.report.leader:
                yield PurgeProgress(name, "failed", "it has no leader")
            else:
                yield PurgeProgress(name, "running", erasure.progress or "starting")
