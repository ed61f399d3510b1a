"""The rules that keep a job's log consistent with the message that delivers it.

An attempt completes its job or leaves it interrupted. Only a dead letter fails a job. The worker acknowledges a message
only after the log has ended, so after a crash, the next worker repeats the steps that remain.

=====================================  ===============  =========================
The attempt ends because               Log              Message
=====================================  ===============  =========================
The handler returns                    ``completed``    Acknowledged
The log is closed or deleted           Ended            Acknowledged
The handler raises, or times out       ``interrupted``  Retried; counts a failure
The worker stops                       ``interrupted``  Returned
A later attempt or a lost lease fences Not ended        Returned
=====================================  ===============  =========================
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from durable_streams_client._internal.encoding import encode_json
from durable_streams_client.errors import (
    JobEndedError,
    LeaseExpiredError,
    LeaseNotHeldError,
    ProducerFencedError,
    StreamClosedError,
)
from durable_streams_client.jobs.logs import JSON, find_head, has_ended
from durable_streams_client.streams.attempt import PRODUCER_ID, WORKER_LOST, Attempt
from durable_streams_client.streams.job import build_marker
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions import attempts, dead_letters
from durable_streams_client.subscriptions.attempts import WorkItem
from durable_streams_client.subscriptions.handlers import Interruption
from durable_streams_client.types import AppendRequest, Checkpoint, JobInfo, ProducerBatch


async def run_attempt(log: Stream, run: Callable[[Attempt], Awaitable[object]], lease_s: float) -> None:
    """Make one attempt of a job, unless it has ended. Return only if the job has ended afterwards."""
    attempt = log.attempt(lease_s=lease_s)
    try:
        async with attempt:
            await run(attempt)
    except (JobEndedError, LeaseExpiredError) as error:
        if attempt.number and error is not attempt._failure:  # The error concerns another stream.
            raise
        if not has_ended(await find_head(log)):
            raise Interruption from error


async def give_up(log: Stream, work: WorkItem, checkpoint: Checkpoint) -> bool:
    """Write a message's dead letter, and then fail its job. Return False if the job has ended in another way."""
    head = await find_head(log)
    if head is None or has_ended(head):
        return head is not None and head.job.status == "failed"
    await attempts.write_dead_letter(log._session, work, checkpoint)
    epoch = 0
    while head is not None and not has_ended(head):
        # A new attempt would make viewers discard the output of the last one, so only its marker is added.
        epoch = max(epoch, head.job.attempt) + 1
        marker = build_marker(head.job.attempt, "failed", _find_reason(head.job, checkpoint))
        producer = ProducerBatch(PRODUCER_ID, epoch, 0)
        request = AppendRequest(
            log.path, encode_json(marker), JSON, close=True, producer=producer, expected_stream_id=head.stream_id
        )
        with suppress(ProducerFencedError, LeaseExpiredError, LeaseNotHeldError, StreamClosedError):
            await log._session.transport.begin_append(request, log._session.timeout())
        head = await find_head(log)
    return True


def _find_reason(job: JobInfo, checkpoint: Checkpoint) -> str:
    """Return the reason of the last attempt. That attempt cannot have reported its own crash or timeout."""
    if checkpoint.error.startswith(attempts.WORKER_LOST):
        return WORKER_LOST
    error_type = dead_letters.find_error_type(checkpoint)
    if job.reason is None or error_type == TimeoutError.__name__:
        return error_type
    return job.reason
