"""The state of a group after a restore or an unsafe recovery (docs/design/cross-shard.md#backup-and-restore).

A backup is consistent across shards, so a restored shard can serve at once. A recovered shard has lost commands that
other shards have acted on. It accepts no writes until ``service.reconciliation`` has repaired the pins and raised its
generation floor, with the commands in this module.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_cluster.streams import forks
from durable_streams_cluster.streams.commands import (
    COMMAND_PROPERTIES,
    Command,
    FinishRecovery,
    ReauditPin,
    RestorePin,
    Stamp,
    WriteMode,
    is_revocation,
)
from durable_streams_cluster.streams.generations import (
    MAX_LOST_GENERATIONS,
    mark_lost,
    raise_generation_floor,
    skip_lost_generations,
)
from durable_streams_cluster.streams.group_state import ForkPin, GroupState
from durable_streams_cluster.streams.metadata import ForkOrigin, StreamMeta
from durable_streams_cluster.streams.outcomes import DeferredByHold, Updated
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import PutGroup, PutPin, Write
from durable_streams_proto.slots import DIRECTORY_SLOT, slot_of


class RestorePoint(NamedTuple):
    """The properties of a whole backup that the restore of one shard needs."""

    backup_id: str
    generation_floor: int
    """The highest generation floor of all shards in the backup."""
    predecessor: str = ""
    """The ID of the sealed deployment that this one continues. Empty unless a final backup is being split."""


def restore_group(state: GroupState, point: RestorePoint, jitter: int) -> GroupState:
    """Return the state of a group that is restored from a backup. See ``skip_lost_generations`` for ``jitter``."""
    restored = replace(
        raise_generation_floor(state, point.generation_floor),
        holds=(),
        restored_from=point.backup_id,
        deployment="",
        seal_id="",
    )
    # A final backup has lost nothing. But its deployment may be unsealed, and must not issue this one's offsets then.
    restored = skip_lost_generations(restored, jitter)
    if not point.predecessor:
        return replace(restored, write_mode=WriteMode.WRITABLE, origin="", is_tentative=False)
    return replace(
        restored,
        write_mode=WriteMode.READ_ONLY,
        origin=state.origin or point.predecessor,
        fencing_floor=state.fencing_floor,
        is_tentative=True,
    )


def recover_group(state: GroupState, jitter: int) -> GroupState:
    """Return the state of a group after an unsafe recovery. See ``skip_lost_generations`` for ``jitter``."""
    return replace(skip_lost_generations(state, jitter), holds=(), is_recovering=state.shard_count > 1)


def is_allowed_while_recovering(command: Command) -> bool:
    """Return whether a recovering shard may propose the command.

    Any other command could remove data whose pin was lost, or issue an offset below a lost one. The directory must
    stay writable, because other recovered shards have to register before shard 0 can reach them. So must the
    revocation list, because a recovery lasts as long as another shard is down. Neither stream can be forked.
    """
    if COMMAND_PROPERTIES[type(command)].is_recovery_step or is_revocation(command):
        return True
    return bool(command.path) and slot_of(command.path) == DIRECTORY_SLOT


def floor_after_recovery(state: GroupState, highest_floor: int) -> int:
    """Return a generation floor above those of all lost forks.

    A lost fork may have raised this shard's floor to ``highest_floor``, the highest one of the other shards.

    Raises:
        ValueError: The generations are exhausted.
    """
    jitter = state.generation_floor % MAX_LOST_GENERATIONS  # The recovery has made the floor random.
    return skip_lost_generations(replace(state, generation_floor=highest_floor), jitter).generation_floor


def pin_of(view: StreamView, path: str) -> RestorePin | None:
    """Return the command that pins the source of the stream at ``path``, if that source is on another shard."""
    ref = view.find(path)
    meta = view.meta(ref) if ref is not None else None
    if ref is None or meta is None or meta.parent is None or view.group_state().owns(meta.parent.ref.slot):
        return None
    return RestorePin(ref, path, origin_of(meta))


def origin_of(meta: StreamMeta) -> ForkOrigin:
    """Return the origin to store in a new pin for an existing fork."""
    assert meta.parent is not None
    return ForkOrigin(
        parent=meta.parent,
        content_type=meta.content_type,
        ttl_s=meta.ttl_s,
        expires_at_ms=meta.expires_at_ms,
        generations=tuple(generation for generation in meta.generations if generation.start < meta.own_start),
        inherited=meta.inherited,
        head=min(meta.head, meta.own_start),
        appended_wall_ms=meta.appended_wall_ms,
    )


def restore_pin(
    view: StreamView, command: RestorePin, stamp: Stamp
) -> tuple[Updated | DeferredByHold, Sequence[Write]]:
    """Pin the source of an existing fork, unless it is pinned already or no longer exists."""
    parent = command.origin.parent
    source = view.meta(parent.ref)
    if source is None or view.pin(parent.ref.slot, command.fork_ref.id) is not None:
        return Updated(), ()
    if view.group_state().holds:
        return DeferredByHold(), ()
    pin = ForkPin(command.fork_ref, command.fork_path, command.origin, stamp.cluster_ms)
    return Updated(), (*forks.register_fork(source, parent, command.fork_ref.id), PutPin(pin))


def reaudit_pin(view: StreamView, command: ReauditPin) -> tuple[Updated, Sequence[Write]]:
    """Put a pin back into the audit index, if it exists."""
    stored = view.pin(view.slot_of(command.path), command.fork_ref.id)
    return Updated(), (PutPin(replace(stored, is_audited=False)),) if stored is not None else ()


def finish_recovery(state: GroupState, command: FinishRecovery) -> tuple[Updated, Sequence[Write]]:
    """Accept writes again, in generations above all that the lost commands can have allocated."""
    if not state.is_recovering:
        return Updated(), ()
    floor = max(state.generation_floor, command.generation_floor)
    return Updated(), (PutGroup(replace(mark_lost(state, floor), is_recovering=False)),)
