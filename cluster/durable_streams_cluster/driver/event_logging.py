"""Structured log lines for replica events, such as elections, configuration changes and snapshots."""

import logging
from typing import assert_never

from durable_streams_cluster.raft import (
    BecameLeader,
    EntryId,
    LeaderChanged,
    LogTruncated,
    Membership,
    MembershipChanged,
    SlowLeaderTransfer,
    SnapshotNeeded,
    SteppedDown,
)
from durable_streams_cluster.replica.conf_change import MembershipApplied
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.replica.state_hash import WINDOW_ENTRIES, HashMismatch

log = logging.getLogger(__name__)


def log_event(event: ReplicaEvent) -> None:
    """Log an event as a constant message plus fields."""
    match event:
        case BecameLeader():
            _log("became leader", node=event.node, term=event.term)
        case LeaderChanged():
            if event.leader is None:
                _log("lost leader", term=event.term)
            else:
                _log("leader changed", leader=event.leader, term=event.term)
        case SteppedDown():
            _log("stepped down as leader", term=event.term, reason=event.reason)
        case SlowLeaderTransfer():
            log.warning("slow disk; starting leadership transfer", extra={"fields": {"transferee": event.transferee}})
        case LogTruncated():
            _log("truncated conflicting log entries", from_index=event.index)
        case MembershipChanged():
            _log("switched to new membership", **_membership_fields(event.membership))
        case MembershipApplied():
            _log("applied committed membership", **_membership_fields(event.membership))
        case FeatureLevelApplied():
            _log("applied feature level", feature_level=event.level)
        case SnapshotNeeded():
            _log("follower needs compacted entries; sending snapshot", peer=event.node)
        case SnapshotSent():
            _log("sent snapshot", peer=event.to, **_snapshot_fields(event.last), bytes=event.size)
        case SnapshotInstalled():
            _log("installed snapshot", peer=event.sender, **_snapshot_fields(event.last))
        case HashMismatch():
            fields = {
                "peer": event.node,
                "first_index": event.last_index - WINDOW_ENTRIES + 1,
                "last_index": event.last_index,
            }
            log.warning("state hash mismatch; this node or the peer has diverged", extra={"fields": fields})
        case _:
            assert_never(event)


def _log(message: str, **fields: object) -> None:
    log.info(message, extra={"fields": fields})


def _membership_fields(membership: Membership) -> dict[str, str]:
    fields = {"voters": ",".join(membership.voters)}
    if membership.learners:
        fields["learners"] = ",".join(membership.learners)
    return fields


def _snapshot_fields(last: EntryId) -> dict[str, int]:
    return {"last_index": last.index, "last_term": last.term}
