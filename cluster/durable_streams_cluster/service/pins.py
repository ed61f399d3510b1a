"""The source's side of forks across shards: the servers of Pin and Unpin, and the audit of new pins.

A Pin that arrives after its intent was aborted, or after its fork was deleted, would never get an Unpin. The leader
therefore asks the fork's shard once about each pin. An intent is stored before its Pin is sent, and IDs are never
reused, so a fork that is missing at the audit can never appear. Without an answer, the pin stays.
"""

import asyncio
from functools import partial

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.driver.admission import BackupInProgress, refusal_to_error
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.fork_protocol import (
    AUDIT,
    CALL_TIMEOUT_S,
    PIN,
    READ_JOB_MARKER,
    UNPIN,
    AuditRequest,
    ForkStep,
    ForkSteps,
    MarkerResponse,
    PinOutcome,
    PinResponse,
    sweep,
)
from durable_streams_cluster.service.forks import ForkResolver
from durable_streams_cluster.service.unpin_outbox import UnpinOutbox
from durable_streams_cluster.streams import jobs, ownership
from durable_streams_cluster.streams.commands import ConfirmPin, Pin, Unpin
from durable_streams_cluster.streams.group_state import ForkPin
from durable_streams_cluster.streams.outcomes import UnpinQueued

AUDIT_DELAY_MS = 60_000
"""The age at which a pin is audited. Safety does not depend on it; it saves the audit of short-lived forks."""
MAX_HOLD_WAIT_S = 4.0
"""Maximum wait of a Pin for a backup's hold. It is below ``CALL_TIMEOUT_S``, so the caller learns the cause."""
HOLD_POLL_S = 0.05


class PinManager:
    """The manager of the pins on this shard's streams. It also answers the audits of other shards."""

    def __init__(
        self, group: GroupHandle, shards: ShardCalls, resolver: ForkResolver, outbox: UnpinOutbox, steps: ForkSteps
    ) -> None:
        self._group = group
        self._shards = shards
        self._resolver = resolver
        self._outbox = outbox
        self._steps = steps
        shards.serve(PIN, self._pin)
        shards.serve(READ_JOB_MARKER, self._read_job_marker)
        shards.serve(UNPIN, self._unpin)
        shards.serve(AUDIT, self._has_fork)

    async def _pin(self, command: Pin) -> PinResponse:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + MAX_HOLD_WAIT_S
        while True:
            if self._group.view.group_state().holds and loop.time() < deadline_s:
                await asyncio.sleep(HOLD_POLL_S)
                continue
            try:
                outcome = await self._resolver.propose_pin(command)
            except BackupInProgress:
                if loop.time() >= deadline_s:
                    raise
            except StorageError as error:
                raise self._group.fail(error) from error
            else:
                self._steps.report(ForkStep.PIN_APPLIED)
                assert isinstance(outcome, PinOutcome)
                return PinResponse(outcome)

    async def _read_job_marker(self, command: Pin) -> MarkerResponse:
        view = self._group.view
        find_pin = partial(view.pin, view.slot_of(command.path), command.fork_ref.id)
        try:
            if find_pin() is None:  # A replica that has the pin also has every marker before the fork point.
                await self._group.read_barrier()
            pin = find_pin()
            return MarkerResponse(jobs.find_inherited_marker(view, pin.origin.parent) if pin is not None else None)
        except StorageError as error:
            raise self._group.fail(error) from error

    async def _unpin(self, command: Unpin) -> bool:
        outcome = await self._group.propose(command)
        self._steps.report(ForkStep.UNPIN_APPLIED)
        if isinstance(outcome, UnpinQueued):  # The cascade continues on another shard.
            await self._outbox.try_deliver(outcome.unpin)
        return True

    async def _has_fork(self, request: AuditRequest) -> bool:
        # A wrong "no" loses data. A replica that lags, or that belongs to another shard, would give one.
        await self._group.read_barrier()
        view = self._group.view
        if (rejection := ownership.check_ownership(view, request.path)) is not None:
            raise refusal_to_error(rejection)
        try:
            intent = view.intent(request.path)
            return view.meta(request.ref) is not None or (intent is not None and intent.pin.fork_ref == request.ref)
        except StorageError as error:
            raise self._group.fail(error) from error

    async def audit_pins(self) -> None:
        """Audit the pins that are old enough and have not been audited. The leader calls this periodically."""
        read_batch = partial(self._group.view.unaudited_pins, self._group.cluster_time_ms() - AUDIT_DELAY_MS)
        await sweep(read_batch, self._fork_shard, self._audit)

    async def _audit(self, pin: ForkPin) -> None:
        request = AuditRequest(pin.fork_ref, pin.fork_path)
        source = pin.origin.parent.path
        has_fork = await self._shards.call(self._fork_shard(pin), AUDIT, request, timeout_s=CALL_TIMEOUT_S)
        self._steps.report(ForkStep.AUDIT_ANSWERED)
        command = ConfirmPin(source, pin.fork_ref, pin.pinned_ms) if has_fork else Unpin(source, pin.fork_ref)
        await self._group.propose(command)
        self._steps.report(ForkStep.AUDIT_APPLIED)

    def _fork_shard(self, pin: ForkPin) -> int:
        return self._shards.slots.shard_of_slot(pin.fork_ref.slot)
