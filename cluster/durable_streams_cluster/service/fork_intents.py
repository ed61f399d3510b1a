"""The completion of intents, which reserve the path of a fork while another shard pins its source.

The node that proposed an intent finishes it. If that node fails, the leader does. Both may work on the same intent: the
first ``CompleteFork`` or ``AbortFork`` in the log decides. An intent is aborted if the source's shard does not answer,
so an outage of that shard blocks the path only for seconds.
"""

import asyncio
import logging

from msgspec.structs import replace

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Unavailable
from durable_streams_cluster.driver.admission import refusal_to_error
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.fork_protocol import (
    CALL_TIMEOUT_S,
    PIN,
    READ_JOB_MARKER,
    ForkStep,
    ForkSteps,
    PinOutcome,
    sweep,
)
from durable_streams_cluster.service.unpin_outbox import UnpinOutbox
from durable_streams_cluster.streams import jobs
from durable_streams_cluster.streams.commands import AbortFork, CompleteFork, CompleteJobFork, Create, Pin
from durable_streams_cluster.streams.group_state import ForkIntent
from durable_streams_cluster.streams.metadata import ForkOrigin, is_json
from durable_streams_cluster.streams.outcomes import (
    Created,
    ForkAborted,
    ForkPending,
    NotFound,
    Outcome,
    Pinned,
    StreamFull,
)
from durable_streams_cluster.streams.view import StreamView

log = logging.getLogger(__name__)

LEFTOVER_AGE_MS = 2_000
"""The age at which the leader takes over an intent."""
MAX_INTENT_WAIT_S = 10.0
"""Maximum wait of a request for the intent at its path. That is enough for the leader to abort a leftover one."""
POLL_S = 0.02
"""The interval at which a waiting request checks the intent."""
PIN_RETRY_DELAY_S = 0.1
MARKER_TIMEOUT_S = 2.0
"""Timeout of the request for a job marker. An intent still ends within ``MAX_INTENT_WAIT_S``."""


async def wait_for_intent(view: StreamView, path: str, since_s: float) -> None:
    """Wait until the intent that is now at ``path``, if any, has been completed or aborted.

    Raises:
        Unavailable: The intent remains ``MAX_INTENT_WAIT_S`` after the event loop time ``since_s``.
        StorageError: The store cannot be read.
    """
    intent = view.intent(path)
    loop = asyncio.get_running_loop()
    deadline_s = since_s + MAX_INTENT_WAIT_S
    while intent is not None and view.intent(path) == intent:
        if loop.time() >= deadline_s:
            raise refusal_to_error(ForkPending(path, intent.pin.path))
        await asyncio.sleep(POLL_S)


class IntentCoordinator:
    """The coordinator that takes an intent through Pin to Complete or Abort."""

    def __init__(self, group: GroupHandle, shards: ShardCalls, outbox: UnpinOutbox, steps: ForkSteps) -> None:
        self._group = group
        self._shards = shards
        self._outbox = outbox
        self._steps = steps
        self._own_intents: set[int] = set()
        """The fork IDs of the intents that this node is finishing for their clients."""

    async def finish(self, command: Create, size: int, pin: Pin) -> Outcome:
        """Finish the intent that ``command`` has stored, and return the outcome for its client.

        Raises:
            ClusterError: The error is retryable only if the intent was aborted, so that no fork can appear later.
        """
        self._steps.report(ForkStep.INTENT_APPLIED)
        self._own_intents.add(pin.fork_ref.id)
        try:
            answer: PinOutcome | ClusterError
            try:
                self._group.reserve(command, size)  # The request stays in memory during the call.
            except ClusterError as error:
                answer = error
            else:
                try:
                    answer = await self._request_pin(pin)
                finally:
                    self._group.release(size)
            result = await self._conclude(pin, answer)
        finally:
            self._own_intents.discard(pin.fork_ref.id)
        if isinstance(result, ClusterError):
            raise result
        if isinstance(result, Created) and result.existed:
            return self._as_created_by(command, pin, result)
        return result

    def _as_created_by(self, command: Create, pin: Pin, current: Created) -> Created:
        """Return the outcome of a request whose intent the leader completed first.

        The request has still created the fork. Later writes may have changed the fork since, so ``current`` may not
        describe its initial state.

        Raises:
            OutcomeUnknown: The fork is already deleted.
        """
        meta = self._group.view.meta(pin.fork_ref)
        if meta is None or meta.parent is None:
            raise OutcomeUnknown(f"the fork {command.path!r} was deleted during its creation: repeat the request")
        next_offset = meta.offset_at(meta.parent.fork_position + len(command.body))
        return replace(current, existed=False, next_offset=next_offset, closed=command.closed)

    async def finish_leftovers(self) -> None:
        """Finish the intents that their proposers have not. The leader calls this periodically."""
        await sweep(self._group.view.intents, lambda intent: self._source_shard(intent.pin), self._finish_leftover)

    async def _finish_leftover(self, intent: ForkIntent) -> None:
        pin = intent.pin
        if pin.fork_ref.id in self._own_intents or self._group.cluster_time_ms() - intent.started_ms < LEFTOVER_AGE_MS:
            return
        result = await self._conclude(pin, await self._request_pin(pin))
        fields = {"path": pin.fork_path, "source": pin.path, "result": type(result).__name__}
        log.info("finished leftover fork intent", extra={"fields": fields})

    async def _request_pin(self, pin: Pin) -> PinOutcome | ClusterError:
        """Return the answer of the source's shard, or the error that explains why there is none."""
        shard = self._source_shard(pin)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + CALL_TIMEOUT_S
        while True:
            try:
                response = await self._shards.call(shard, PIN, pin, timeout_s=deadline_s - loop.time())
            except ClusterError as error:
                if not error.maybe_applied or loop.time() + 2 * PIN_RETRY_DELAY_S >= deadline_s:
                    cause = "no response" if error.maybe_applied else str(error).removesuffix("; nothing was stored")
                    problem = f"shard {shard} is unavailable: "
                    problem += cause.removeprefix(problem)
                    return Unavailable(f"cannot fork {pin.path!r}: {problem}; nothing was created")
                await asyncio.sleep(PIN_RETRY_DELAY_S)
            else:
                self._steps.report(ForkStep.PIN_ANSWERED)
                return response.outcome

    async def _conclude(self, pin: Pin, answer: PinOutcome | ClusterError) -> Outcome | ClusterError:
        """Complete the intent if the source is pinned, and abort it otherwise. Return the result for the client.

        Raises:
            OutcomeUnknown: The intent may remain, in which case the leader finishes it.
        """
        path = pin.fork_path
        is_pinned = isinstance(answer, Pinned)
        command: CompleteFork | AbortFork = AbortFork(path, pin.fork_ref.id)
        if isinstance(answer, Pinned):
            command = await self._build_completion(pin, answer.origin)
        try:
            outcome = await self._group.propose(command)
        except ClusterError as error:
            raise OutcomeUnknown(f"the fork {path!r} may or may not be created: repeat the request") from error
        self._steps.report(ForkStep.COMPLETE_APPLIED if is_pinned else ForkStep.ABORT_APPLIED)
        if isinstance(outcome, NotFound):  # Another node has aborted the intent, or the fork is already deleted.
            return OutcomeUnknown(f"the fork {path!r} may or may not have been created: repeat the request")
        if isinstance(outcome, ForkAborted):  # A limit of this shard has refused the fork.
            await self._outbox.try_deliver(pin.unpin)
            violation = outcome.violation
            return violation if isinstance(violation, StreamFull) else refusal_to_error(violation)
        return outcome if isinstance(outcome, Created) else answer

    async def _build_completion(self, pin: Pin, origin: ForkOrigin) -> CompleteFork:
        """Return the command that completes an intent, with the job marker that the fork inherits.

        If the source's shard does not answer, the fork has no marker: an older build would never answer.
        """
        command = CompleteFork(pin.fork_path, pin.fork_ref.id, origin)
        if self._group.view.applied.feature_level < jobs.INHERITANCE_LEVEL or not is_json(origin.content_type):
            return command
        try:
            response = await self._shards.call(
                self._source_shard(pin), READ_JOB_MARKER, pin, timeout_s=MARKER_TIMEOUT_S
            )
        except ClusterError as error:
            fields = {"path": pin.fork_path, "source": pin.path, "error": str(error)}
            log.warning("cannot read the job marker of a fork's source", extra={"fields": fields})
            return command
        if response.job_marker is None:
            return command
        return CompleteJobFork(command.path, command.fork_id, origin, response.job_marker)

    def _source_shard(self, pin: Pin) -> int:
        return self._shards.slots.shard_of(pin.path)
