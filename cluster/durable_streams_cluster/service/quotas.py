"""Lookup and early enforcement of per-owner quotas on the number of streams and on stored bytes.

The owner of a stream is the tenant that its path names, or else the principal that created it. The auth file sets the
quotas of each owner. The node that receives a write attaches the quota to the command, and the state machine enforces
it (``streams.usage``). ``QuotaGate`` only saves the cost of replicating a write that the state machine would refuse.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.driver.admission import refusal_to_error
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.deferred_writes import DeferredWrites
from durable_streams_cluster.service.expiry import ExpiryManager
from durable_streams_cluster.service.remote_usage import RemoteUsage
from durable_streams_cluster.streams import producers, state_machine, usage
from durable_streams_cluster.streams.commands import (
    COMMAND_PROPERTIES,
    Append,
    AppendQuota,
    Create,
    Quota,
    Stamp,
    WriteCommand,
)
from durable_streams_cluster.streams.outcomes import QuotaExceeded
from durable_streams_cluster.streams.view import StreamView


def attach_quota(
    command: WriteCommand, view: StreamView, authenticator: Authenticator, remote_usage: RemoteUsage
) -> WriteCommand:
    """Return the command with the quota that the state machine must enforce for it.

    The append that closes an internal stream is exempt. It records how the stream ended, for example that a proxied
    response exceeded the quota.

    Raises:
        StorageError: The store cannot be read.
    """
    if not (authenticator.has_owner_quotas and COMMAND_PROPERTIES[type(command)].needs_quota):
        return command
    if isinstance(command, Create):
        if command.owner is None:
            return command
        limits = authenticator.limits_for(command.owner)
        remote = remote_usage.of(command.owner)
        quota = Quota(limits.max_streams, limits.stored_bytes, remote.streams, remote.stored_bytes)
        return replace(command, quota=quota)
    if type(command) is Append and (
        command.is_wake_event or (command.close and command.path.startswith(RESERVED_PREFIX))
    ):
        return command
    ref = view.find(command.path)
    meta = view.meta(ref) if ref is not None else None
    stream_id = ref.id if ref is not None else 0
    if meta is None or meta.owner is None:
        return replace(command, quota=AppendQuota(stream_id, None))
    max_bytes = authenticator.limits_for(meta.owner).stored_bytes
    return replace(command, quota=AppendQuota(stream_id, max_bytes, remote_usage.of(meta.owner).stored_bytes))


class QuotaGate:
    """Filter that rejects a write before it is proposed if the committed state shows that it exceeds a quota.

    The local replica may lag behind an acknowledged delete. The gate therefore defers such a write until a
    linearizable read completes, and then checks it again. Later writes to the same path wait, so that they keep their
    order.
    """

    def __init__(
        self, group: GroupHandle, expiry: ExpiryManager, propose: Callable[[WriteCommand, int], WriteFuture]
    ) -> None:
        self._group = group
        self._expiry = expiry
        self._propose = propose
        self._deletes_in_flight: Counter[str | None] = Counter()
        """This node's deletes, by the owner of the stream. They may free up quota for a write that follows them."""
        self.deferred = DeferredWrites(group)

    def submit(self, command: WriteCommand, size: int) -> WriteFuture:
        """Propose or defer a write whose quota is attached.

        Raises:
            ClusterError: Admission control rejects the write.
            StorageError: The store cannot be read.
        """
        owner = self._find_owner(command)
        if self._find_violation(command, owner) is not None:
            future = self.deferred.defer(command, size, partial(self._catch_up, command), self._recheck_and_propose)
        elif command.path in self.deferred.last_by_path:
            future = self.deferred.defer(command, size, None, self._propose)
        else:
            future = self._propose(command, size)
        if COMMAND_PROPERTIES[type(command)].removes_data:
            self._deletes_in_flight[owner] += 1
            future.add_done_callback(lambda _: self._finish_delete(owner))
        return future

    def _finish_delete(self, owner: str | None) -> None:
        self._deletes_in_flight[owner] -= 1
        if not self._deletes_in_flight[owner]:
            del self._deletes_in_flight[owner]

    async def _catch_up(self, command: WriteCommand) -> WriteCommand:
        await self._expiry.lookup(command.path)
        return command

    def _recheck_and_propose(self, command: WriteCommand, size: int) -> WriteFuture:
        if (violation := self._find_violation(command, self._find_owner(command))) is not None:
            raise refusal_to_error(violation)
        return self._propose(command, size)

    def _find_owner(self, command: WriteCommand) -> str | None:
        if isinstance(command, Create):
            return command.owner
        ref = self._group.view.find(command.path)
        meta = self._group.view.meta(ref) if ref is not None else None
        return meta.owner if meta is not None else None

    def _find_violation(self, command: WriteCommand, owner: str | None) -> QuotaExceeded | None:
        """Return the refusal if the state machine would refuse the write for its quota in the local state."""
        if owner is None or owner in self._deletes_in_flight or self._certainly_fits(command, owner):
            return None
        # A dry run tells a write that needs space from a duplicate or another no-op. The time does not affect that.
        outcome = state_machine.apply(self._group.view, command, Stamp(0, 0)).outcome
        return outcome if isinstance(outcome, QuotaExceeded) else None

    def _certainly_fits(self, command: WriteCommand, owner: str) -> bool:
        """Return whether a write is within the quota by a cheap estimate. Rare writes are left to the dry run."""
        if type(command) is Append:
            if (quota := command.quota) is None or quota.max_bytes is None:
                return True
            size = len(command.body) + (producers.state_size(command.producer.id) if command.producer else 0)
            return self._group.view.usage(owner).stored_bytes + quota.remote_bytes + size <= quota.max_bytes
        properties = COMMAND_PROPERTIES[type(command)]
        if type(command) is Create and command.lease is None and command.quota is not None:
            size = properties.payload_bytes(command)
            return usage.check_create(command.quota, self._group.view.usage(owner), size) is None
        return not properties.needs_quota
