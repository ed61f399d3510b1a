"""The calls and steps of a fork whose source is on another shard (docs/design/cross-shard.md#forks-across-shards).

``fork_intents`` and ``unpin_outbox`` run on the fork's shard, and ``pins`` on the source's.
"""

import asyncio
from collections.abc import Awaitable, Callable
from enum import StrEnum

from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.commands import Pin, Unpin
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.outcomes import (
    ForkRefusal,
    Pinned,
)
from durable_streams_cluster.streams.user_metadata import JobMarker

CALL_TIMEOUT_S = 5.0
"""Timeout of a call to another shard. That is enough for the shard to elect a leader."""
SWEEP_BATCH_SIZE = 200
"""Number of intents, outbox entries or pins that a leader processes concurrently."""
SWEEP_PAUSE_S = 0.01
"""The pause between two batches. It limits the CPU time spent on the backlog of an unavailable shard."""

PinOutcome = Pinned | ForkRefusal


class PinResponse(EncodedStruct, frozen=True, array_like=True):
    """The outcome of a ``Pin``."""

    outcome: PinOutcome


class MarkerResponse(EncodedStruct, frozen=True, array_like=True):
    """The job marker that a fork inherits, if any."""

    job_marker: JobMarker | None


class AuditRequest(EncodedStruct, frozen=True, array_like=True):
    """The fork that a pin belongs to."""

    ref: StreamRef
    path: str


PIN = Method("forks.pin", Pin, PinResponse)
READ_JOB_MARKER = Method("forks.read_job_marker", Pin, MarkerResponse)
"""Ask which job marker the fork of a successful ``Pin`` inherits."""
UNPIN = Method("forks.unpin", Unpin, bool)
"""Remove a pin. The response is always true."""
AUDIT = Method("forks.audit", AuditRequest, bool)
"""Ask whether a fork exists, as a stream or as an intent. The answer is linearizable, and "no" is final."""


class ForkStep(StrEnum):
    """The steps of the protocol. Each is named for the command that was applied or the answer that arrived."""

    INTENT_APPLIED = "intent-applied"
    PIN_APPLIED = "pin-applied"
    PIN_ANSWERED = "pin-answered"
    COMPLETE_APPLIED = "complete-applied"
    ABORT_APPLIED = "abort-applied"
    REMOVAL_APPLIED = "removal-applied"
    UNPIN_APPLIED = "unpin-applied"
    UNPIN_ANSWERED = "unpin-answered"
    UNPIN_CONFIRMED = "unpin-confirmed"
    AUDIT_ANSWERED = "audit-answered"
    AUDIT_APPLIED = "audit-applied"


class ForkSteps:
    """The reporter of the steps that a node has taken. A simulation sets ``listener`` to crash the node after one."""

    def __init__(self) -> None:
        self.listener: Callable[[ForkStep], None] | None = None

    def report(self, step: ForkStep) -> None:
        """Report a step, before the node starts the next."""
        if self.listener is not None:
            self.listener(step)


async def sweep[T](
    read_batch: Callable[[T | None, int], list[T]],
    shard_of: Callable[[T], int],
    process: Callable[[T], Awaitable[object]],
) -> None:
    """Process every stored entry once, but skip a shard's remaining entries after one of them has failed.

    Args:
        read_batch: Takes the previous entry and a limit, and returns the next entries.
        shard_of: Returns the shard that an entry needs.
        process: Processes one entry.

    Raises:
        ClusterError: The first failure. It is raised at the end, so that it does not hold up other shards.
    """
    failures: dict[int, ClusterError] = {}
    after: T | None = None
    while batch := read_batch(after, SWEEP_BATCH_SIZE):
        after = batch[-1]
        entries = [entry for entry in batch if shard_of(entry) not in failures]
        results = await asyncio.gather(*map(process, entries), return_exceptions=True)
        for entry, result in zip(entries, results, strict=True):
            if isinstance(result, ClusterError) and (result.retryable or result.maybe_applied):
                failures.setdefault(shard_of(entry), result)
            elif isinstance(result, BaseException):
                raise result
        await asyncio.sleep(SWEEP_PAUSE_S)
    if failures:
        raise next(iter(failures.values()))
