"""Backup holds, which freeze a shard's pins while every shard takes its checkpoint.

A hold does not lapse by itself. It lasts until a ``Release`` is applied, which the leader proposes once it is too old.
See docs/design/cross-shard.md#backup-holds.
"""

from msgspec.structs import replace

from durable_streams_cluster.streams.commands import Hold, Release, Stamp
from durable_streams_cluster.streams.group_state import BackupHold, GroupState
from durable_streams_cluster.streams.outcomes import Held, Released
from durable_streams_cluster.streams.writes import PutGroup, Write


def hold(state: GroupState, command: Hold, stamp: Stamp) -> tuple[Held, tuple[Write, ...]]:
    """Start the backup's hold. A repeated command does not extend it."""
    if (existing := _find_hold(state, command.backup_id)) is not None:
        return Held(existing.since_ms), ()
    holds = (*state.holds, BackupHold(command.backup_id, stamp.cluster_ms))
    return Held(stamp.cluster_ms), (PutGroup(replace(state, holds=holds)),)


def release(state: GroupState, command: Release) -> tuple[Released, tuple[Write, ...]]:
    """End the backup's hold, and report whether it lasted without interruption."""
    existing = _find_hold(state, command.backup_id)
    if existing is None:
        return Released(was_held=False), ()
    # The ID alone proves nothing: the hold may have expired, and a delayed duplicate of Hold may have started another.
    was_held = existing.since_ms == command.since_ms
    holds = tuple(other for other in state.holds if other != existing)
    return Released(was_held), (PutGroup(replace(state, holds=holds)),)


def _find_hold(state: GroupState, backup_id: str) -> BackupHold | None:
    return next((existing for existing in state.holds if existing.backup_id == backup_id), None)
