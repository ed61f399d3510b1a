"""The write mode of a shard (docs/design/cross-shard.md#read-only-and-sealed-shards).

The state machine enforces the mode, so no write that is still in flight can follow the command that seals a shard.
"""

from msgspec.structs import replace

from durable_streams_cluster.streams.commands import (
    COMMAND_PROPERTIES,
    Command,
    SetWriteMode,
    WriteMode,
    is_revocation,
)
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.outcomes import ReadOnly, WriteModeSet
from durable_streams_cluster.streams.writes import PutGroup, Write
from durable_streams_proto.slots import DIRECTORY_STREAM


def set_write_mode(state: GroupState, command: SetWriteMode) -> tuple[WriteModeSet, tuple[Write, ...]]:
    """Store the requested mode, unless the shard is sealed and the command does not unseal it."""
    if state.write_mode is WriteMode.SEALED and not command.unseal:
        return WriteModeSet(state.write_mode), ()
    is_tentative = state.is_tentative and command.mode is not WriteMode.WRITABLE
    seal_id = ""
    if command.mode is WriteMode.SEALED:
        seal_id = state.seal_id or command.seal_id
    changed = replace(state, write_mode=command.mode, is_tentative=is_tentative, seal_id=seal_id)
    return WriteModeSet(command.mode), (PutGroup(changed),)


def check_writable(state: GroupState, command: Command) -> ReadOnly | None:
    """Return the rejection if the mode forbids the command.

    The directory stays writable, so that members can join. Tokens can be revoked, except during a split: until the
    successor becomes writable, either deployment may be the one that continues, and it would lack the revocation.
    """
    if not state.is_read_only or command.path == DIRECTORY_STREAM:
        return None
    is_sealed = state.write_mode is WriteMode.SEALED
    if is_revocation(command) and not is_sealed and not state.is_tentative:
        return None
    if COMMAND_PROPERTIES[type(command)].is_allowed_while_read_only:
        return None
    return ReadOnly(is_sealed, state.is_tentative)
