"""The write path: the stages between a request handler and ``GroupHandle.propose``.

A write passes the stages in this order, which is also their order in this module:

1. ``PrefetchStage`` loads the data that the state machine will read, so that the event loop does not wait for a disk.
2. ``BindingStage`` binds a destructive write to the incarnation of its stream (``api.incarnation``).
3. ``PolicyStage`` validates the write against its prefix policy. A node without prefix policies omits this stage.
4. ``QuotaStage`` attaches the quota of the stream's owner. A node without authentication omits this stage.
5. ``ForkStage`` resolves the point at which a fork leaves its source, and proposes the write.

Each stage passes a write on at once, rejects it, or queues it. While a stage has queued a write, it also queues every
later write to the same path, so the writes to a stream keep their order. An urgent write, such as the renewal of a
lease, waits in no stage.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import cast

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.incarnation import IncarnationBinder, needs_binding
from durable_streams_cluster.api.validation import BadRequest, validate_write_command
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.config.prefix_policies import Policies, Policy
from durable_streams_cluster.driver.handle import COMMAND_OVERHEAD_BYTES, GroupHandle
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.service.deferred_writes import DeferredWrites
from durable_streams_cluster.service.expiry import ExpiryManager
from durable_streams_cluster.service.forks import ForkResolver
from durable_streams_cluster.service.quotas import QuotaGate, attach_quota
from durable_streams_cluster.service.remote_usage import RemoteUsage
from durable_streams_cluster.service.retention import RetentionManager
from durable_streams_cluster.service.unpin_outbox import UnpinOutbox
from durable_streams_cluster.storage.prefetch import plan_command
from durable_streams_cluster.streams.commands import COMMAND_PROPERTIES, Append, Create, Trim, WriteCommand
from durable_streams_cluster.streams.outcomes import Deleted

AppendValidator = Callable[[Create | Append, Policy], Iterator[None]]
"""A check of a write against its stream's prefix policy. It raises ``BadRequest`` to reject the write.

A validator yields after every few milliseconds of work. Validators run only for writes with a body, and only if the
node has prefix policies.
"""

NextStage = Callable[[WriteCommand, int], WriteFuture]
"""The ``submit`` method of stage 3, 4 or 5. It takes a command and the memory that the command holds, in bytes."""


class PrefetchStage:
    """Stage 1, which passes a write on once the data that it reads is in the cache."""

    def __init__(self, group: GroupHandle, next_stage: Callable[[WriteCommand], WriteFuture]) -> None:
        self._group = group
        self._view = group.view
        self._next_stage = next_stage
        self._deferred = DeferredWrites(group)

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Pass the write on, or defer it until its data is loaded."""
        if self._view.is_warm_append(command) and not self._deferred.last_by_path:
            return self._next_stage(command)
        return self._submit_after_prefetch(command)

    def _submit_after_prefetch(self, command: WriteCommand) -> WriteFuture:
        async def prefetch() -> WriteCommand:
            await self._group.prefetcher.load(plan_command(self._view, command))
            return command

        properties = validate_write_command(command)
        if properties.is_urgent(command):
            return self._next_stage(command)
        try:
            is_cached = self._group.prefetcher.is_cached(plan_command(self._view, command))
        except StorageError as error:
            raise self._group.fail(error) from error
        if is_cached and not self._deferred.holds_back(command):
            return self._next_stage(command)
        size = COMMAND_OVERHEAD_BYTES + properties.payload_bytes(command)
        return self._deferred.defer(command, size, prefetch, lambda loaded, _: self._next_stage(loaded))


class BindingStage:
    """Stage 2, which binds a destructive write to the streams that exist now.

    This stage also starts the work that follows a write: retention after an append, and cleanup after a deletion.
    """

    def __init__(
        self,
        group: GroupHandle,
        next_stage: NextStage,
        *,
        binder: IncarnationBinder,
        expiry: ExpiryManager,
        retention: RetentionManager,
        cold: ColdReader,
        outbox: UnpinOutbox,
    ) -> None:
        self._group = group
        self._next_stage = next_stage
        self._binder = binder
        self._expiry = expiry
        self._retention = retention
        self._cold = cold
        self._outbox = outbox
        self._deferred = DeferredWrites(group)

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Pass the write on, or defer it until it is bound."""
        if type(command) is not Append:
            return self._submit_other(command)
        size = COMMAND_OVERHEAD_BYTES + len(command.body)
        if command.close or command.release_lease or self._deferred.last_by_path:
            future = self._bind(command, size)
        else:
            future = self._next_stage(command, size)
        if self._retention.is_enabled:
            self._trim_after(future, command.path)
        return future

    def _trim_after(self, future: WriteFuture, path: str) -> None:
        # In ``submit``, this closure would make every append allocate cells for its variables.
        future.add_done_callback(lambda _: self._retention.on_append(path))

    def _submit_other(self, command: WriteCommand) -> WriteFuture:
        properties = validate_write_command(command)
        size = COMMAND_OVERHEAD_BYTES + properties.payload_bytes(command)
        if properties.is_urgent(command):  # It must not wait for the checks of earlier writes.
            return self._group.propose(command, size)
        ref = self._group.view.find(command.path) if properties.removes_data else None
        future = self._bind(command, size)
        if type(command) is Create:
            self._binder.track_create(command.path, future)
        if ref is not None:
            future.add_done_callback(lambda result: self._expiry.forget(ref) if isinstance(result, Deleted) else None)
        return self._outbox.deliver_after(future) if properties.removes_data else future

    def _bind(self, command: WriteCommand, size: int) -> WriteFuture:
        if type(command) is Trim:
            resolve = partial(self._resolve_trim, command, self._binder.prepare(command))
            return self._deferred.defer(command, size, resolve, self._next_stage)
        if needs_binding(command):
            is_view_current = self._group.is_sole_voter and self._group.is_active_leader
            if not is_view_current or command.path in self._binder.pending_creates:
                return self._deferred.defer(command, size, self._binder.prepare(command), self._next_stage)
            last_stream_id = self._group.view.group_state().next_stream_id - 1
            command = replace(command, max_stream_id=last_stream_id)
        if command.path in self._deferred.last_by_path:
            return self._deferred.defer(command, size, None, self._next_stage)
        return self._next_stage(command, size)

    async def _resolve_trim(self, command: Trim, bind: Callable[[], Awaitable[WriteCommand]]) -> Trim:
        """Bind a trim to the stream at its path, and check its offset. Without a stream, applying the trim fails."""
        if needs_binding(command):
            command = cast("Trim", await bind())

        async def check_offset() -> Trim:
            lookup = await self._expiry.lookup(command.path)
            return await self._retention.resolve_trim(command, *lookup) if isinstance(lookup, tuple) else command

        return await self._cold.run(check_offset)


class PolicyStage:
    """Stage 3, which validates a write against its stream's prefix policy."""

    def __init__(
        self, group: GroupHandle, next_stage: NextStage, *, policies: Policies, validators: Sequence[AppendValidator]
    ) -> None:
        self._next_stage = next_stage
        self._policies = policies
        self._validators = validators
        self._deferred = DeferredWrites(group)
        self._permits = WorkQueue()

    def submit(self, command: WriteCommand, size: int) -> WriteFuture:
        """Pass the write on, or defer it until it is validated. Raises BadRequest if the policy rejects it."""
        steps = self._check_policy(command)
        for _ in steps:  # The check of a small write finishes without yielding.
            finish = partial(self._finish_validation, command, steps, size)
            return self._deferred.defer(command, size, finish, self._next_stage)
        if command.path in self._deferred.last_by_path:
            return self._deferred.defer(command, size, None, self._next_stage)
        return self._next_stage(command, size)

    def _check_policy(self, command: WriteCommand) -> Iterator[None]:
        policy = self._policies.for_path(command.path)
        for write in COMMAND_PROPERTIES[type(command)].policy_inputs(command):
            if write.body:
                for validate in self._validators:
                    yield from validate(write, policy)
        fork = command.fork if isinstance(command, Create) and policy.validate_state_events else None
        if fork is not None and not self._policies.for_path(fork.source).validate_state_events:
            raise BadRequest("fork", "must have a source with the validate-state-events policy, as this path has it")

    async def _finish_validation(self, command: WriteCommand, steps: Iterator[None], size: int) -> WriteCommand:
        async with self._permits.permit(size):
            for _ in steps:
                await asyncio.sleep(0)
        return command


class QuotaStage:
    """Stage 4, which assigns a new stream to its tenant, and attaches the owner's quota to a write."""

    def __init__(
        self,
        group: GroupHandle,
        next_stage: NextStage,
        *,
        authenticator: Authenticator,
        remote_usage: RemoteUsage,
        expiry: ExpiryManager,
    ) -> None:
        self._group = group
        self._next_stage = next_stage
        self._authenticator = authenticator
        self._remote_usage = remote_usage
        self._gate = QuotaGate(group, expiry, next_stage)

    def submit(self, command: WriteCommand, size: int) -> WriteFuture:
        """Pass the write on, or defer it if it seems to exceed the quota (see ``QuotaGate``)."""
        authenticator = self._authenticator
        if type(command) is Create:
            command = replace(command, owner=authenticator.find_tenant(command.path) or command.owner)
        try:
            # Writes may still be deferred after a reload of the auth file has removed the last quota.
            if not (authenticator.has_owner_quotas or self._gate.deferred.last_by_path):
                return self._next_stage(command, size)
            return self._gate.submit(attach_quota(command, self._group.view, authenticator, self._remote_usage), size)
        except StorageError as error:
            raise self._group.fail(error) from error


class ForkStage:
    """Stage 5, which proposes a write unless it must wait for the resolution of a fork at its path."""

    def __init__(self, group: GroupHandle, resolver: ForkResolver) -> None:
        self._group = group
        self._view = group.view
        self._resolver = resolver

    def submit(self, command: WriteCommand, size: int) -> WriteFuture:
        """Propose the write, or queue it in the ``ForkResolver``."""
        if type(command) is Create or self._resolver.queues or self._view.applied.group.intents:
            try:
                queued = self._resolver.enqueue_if_needed(command, size)
            except StorageError as error:
                raise self._group.fail(error) from error
            if queued is not None:
                return queued
        return self._group.propose(command, size)
