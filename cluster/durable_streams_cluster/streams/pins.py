"""Pins, with which a source keeps its data for forks on other shards (docs/design/cross-shard.md#forks-across-shards).

A pin counts in ``StreamMeta.forks`` as a local fork does. It is stored under the fork's ID, which makes every command
here idempotent. The commands may arrive late, repeatedly and in any order.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from durable_streams_cluster.streams import forks
from durable_streams_cluster.streams.commands import ConfirmPin, Pin, Stamp, Unpin
from durable_streams_cluster.streams.group_state import ForkPin
from durable_streams_cluster.streams.outcomes import DeferredByHold, Outcome, Pinned, RetryableRejection, Updated
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import DropPin, PutPin, Write

Result = tuple[Outcome | RetryableRejection, Sequence[Write]]


def pin(view: StreamView, command: Pin, stamp: Stamp) -> Result:
    """Validate the source and the fork point, and pin the source. A refusal is not stored."""
    # The source may have grown or been deleted since the first answer, from which the fork may already be created.
    if (stored := view.pin(view.slot_of(command.path), command.fork_ref.id)) is not None:
        return Pinned(stored.origin), ()
    if view.group_state().holds:
        return DeferredByHold(), ()
    attached = forks.attach_fork(view, command, command.fork_ref.id)
    if not isinstance(attached, tuple):
        return attached, ()
    origin, writes = attached
    return Pinned(origin), (*writes, PutPin(ForkPin(command.fork_ref, command.fork_path, origin, stamp.cluster_ms)))


def unpin(view: StreamView, command: Unpin) -> Result:
    """Remove a pin if it exists, and drop the source if it is soft-deleted and has no other fork."""
    stored = view.pin(view.slot_of(command.path), command.fork_ref.id)
    if stored is None:
        return Updated(), ()
    if view.group_state().holds:
        return DeferredByHold(), ()
    queued, writes = forks.detach_fork(view, command.fork_ref, stored.origin.parent)
    return queued or Updated(), (DropPin(stored), *writes)


def confirm_pin(view: StreamView, command: ConfirmPin) -> Result:
    """Record that the audit found the pin's fork or intent, whose removal will therefore send an ``Unpin``."""
    stored = view.pin(view.slot_of(command.path), command.fork_ref.id)
    # Counter-example without the comparison: after the audit, the fork is deleted and unpinned, and a delayed Pin
    # stores the pin again. A delayed confirmation would exempt that pin from the only audit that can remove it.
    if stored is None or stored.pinned_ms != command.pinned_ms:
        return Updated(), ()
    return Updated(), (PutPin(replace(stored, is_audited=True)),)
