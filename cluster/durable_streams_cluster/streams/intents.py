"""Intents, which reserve a path for a fork whose source is on another shard.

An intent has the fork's ID and stores the request. It ends by becoming the fork, or by being aborted. See
docs/design/cross-shard.md#forks-across-shards.
"""

from msgspec.structs import replace

from durable_streams_cluster.streams.commands import Create, Pin, Stamp
from durable_streams_cluster.streams.group_state import ForkIntent, GroupState
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.outcomes import ForkPending, IntentStored, WouldStoreData
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import DropIntent, PutGroup, PutIntent, QueueUnpin, Write


def has_remote_source(view: StreamView, command: Create) -> bool:
    """Return whether the command forks a stream of another shard."""
    return command.fork is not None and not view.group_state().owns(view.slot_of(command.fork.source))


def check_path(view: StreamView, path: str) -> ForkPending | None:
    """Return the rejection if an intent reserves ``path``.

    The fork takes effect when its source is pinned, which this shard learns only later. Until then, it cannot claim
    that the path has no stream.
    """
    intent = view.intent(path)
    return ForkPending(path, intent.pin.path) if intent is not None else None


def store_intent(
    state: GroupState, ref: StreamRef, command: Create, stamp: Stamp
) -> tuple[IntentStored | WouldStoreData, tuple[Write, ...]]:
    """Reserve the command's path for the fork ``ref``, whose ID ``state`` has allocated."""
    if command.reject_unless_noop:
        return WouldStoreData(), ()
    pin = build_pin(ref, command)
    counted = PutGroup(replace(state, intents=state.intents + 1))
    return IntentStored(pin), (counted, PutIntent(ForkIntent(pin, stamp.cluster_ms), command))


def build_pin(ref: StreamRef, command: Create) -> Pin:
    """Return the command that pins the source of the fork ``ref``."""
    assert command.fork is not None
    return Pin(ref, command.path, command.fork, command.content_type, command.owner)


def remove_intent(state: GroupState, intent: ForkIntent) -> tuple[GroupState, Write]:
    """Return the group's state without the intent, and the write that deletes it."""
    return replace(state, intents=state.intents - 1), DropIntent(intent.pin.fork_ref, intent.pin.fork_path)


def abort_intent(state: GroupState, intent: ForkIntent) -> tuple[Write, ...]:
    """Return the writes that remove an intent and queue its ``Unpin``.

    The ``Unpin`` is needed even after a refusal. Another node's ``Pin`` for the same intent may have succeeded, and
    the audit may have confirmed that pin.
    """
    state, removal = remove_intent(state, intent)
    return PutGroup(state), removal, QueueUnpin(intent.pin.unpin)
