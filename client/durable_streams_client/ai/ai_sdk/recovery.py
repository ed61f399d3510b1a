"""Recovery of failed answers. ``client/js/server/ai-sdk/recovery.js`` uses the same jobs and subscription.

An answer has a job until a worker has seen that it needs no further attempt. A job is the final message of a leased
stream, so the cluster appends it even if its process dies. A subscription delivers it to a worker, which starts an
attempt if the answer has failed, and leaves the next job if the answer is then running or has to wait.

A job has only IDs. The chat's log decides what it does, so a duplicate job can only start an attempt early.
"""

import asyncio
import json
import logging
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal
from uuid import uuid4

from durable_streams_client._internal.retry import RequestKind
from durable_streams_client.ai.ai_sdk.completion import AnswerStatus
from durable_streams_client.ai.chats.answer_writer import HEARTBEAT_INTERVAL_S, OpenSource, resolve
from durable_streams_client.ai.chats.chunks import JSON_TYPE
from durable_streams_client.ai.chats.hooks import Generate
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    DurableStreamError,
    PermissionDeniedError,
    StreamNotFoundError,
    SubscriptionSuspendedError,
)
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.attempts import RetryPolicy, WorkItem
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.retry_loop import retry_request
from durable_streams_client.types import MAX_WRITER_LEASE_S, MIN_WRITER_LEASE_S, NOW, WriterLease

log = logging.getLogger(__name__)

JOB_TTL_S = 24 * 3600
"""The longest time for which a job waits for a worker."""
JOB_LEASE_MARGIN_S = 3
"""The time by which a job's lease exceeds its answer's. After a crash, the answer must fail before its job is
delivered, even though the job's last heartbeat can be ``HEARTBEAT_INTERVAL_S`` old."""
WRITE_TIMEOUT_S = 5.0
"""The time for which the creation or deletion of a job is retried. It outlasts an election."""
RELEASE_TIMEOUT_S = 1.0
"""The time allowed for ending a lease. It is short, because a shutdown waits for it, and the lease expires anyway."""
WORKER_LEASE_S = 10
"""The time for which jobs wait after a crash of the worker. An existing subscription refuses a different value."""
MAX_FAILED_DELIVERIES = 10
"""The number of failures after which a job is dead-lettered. With the default delay, they take about an hour."""
DELIVERY_TIMEOUT_S = 30.0
"""The time for which a delivery whose hook hangs occupies a slot, or the whole worker if it must run alone."""
CONCURRENT_DELIVERIES = 100
MIN_RESTART_DELAY_S = 1.0
MAX_RESTART_DELAY_S = 30.0
RESERVED_CHARACTERS = "*%~"
"""The characters that have a special meaning in the pattern or the name of a subscription."""

JobStatus = AnswerStatus | Literal["postponed"]
"""A job is ``postponed`` if its answer needs an attempt, but its user already runs ``max_answers`` attempts."""


@dataclass(frozen=True, kw_only=True)
class AnswerJob:
    """An answer to recover. It is the argument of ``on_exhausted`` for ``AiSdkChats.recover``.

    Attributes:
        chat_id: The chat ID.
        question_id: The ID of the question.
        tenant: The owner of the chat.
        user: The user on whose behalf the answer runs.
    """

    chat_id: str
    question_id: str
    tenant: str
    user: str


class LeasedJob:
    """The stream of one job. The cluster appends the job when the lease expires, unless ``append`` has done so."""

    def __init__(self, stream: Stream, job: AnswerJob, lease_s: float) -> None:
        self._stream = stream
        self._job = job
        self._lease = WriterLease(duration_s=lease_s, final_message=_encode_job(job))
        self._heartbeats: Producer | None = None

    async def create(self) -> None:
        """Create the stream. Without heartbeats, the job is due after one lease duration."""
        await _retry_write(partial(self._stream.create, ttl_s=JOB_TTL_S, lease=self._lease))

    async def hold(self) -> None:
        """Create the stream, and renew its lease until ``append`` or ``stop_heartbeats`` is called."""
        await self.create()
        config = ProducerConfig(max_heartbeat_interval_s=HEARTBEAT_INTERVAL_S)
        self._heartbeats = self._stream.producer(config=config, renew_stream_lease=True)

    def stop_heartbeats(self) -> None:
        """Let the lease expire."""
        if self._heartbeats is not None:
            self._heartbeats.abort()

    async def append(self) -> None:
        """Make the job due at once."""
        self.stop_heartbeats()
        await self._stream.append(self._lease.final_message, close=True, timeout_s=RELEASE_TIMEOUT_S)

    async def hold_before(self, call_model: OpenSource) -> AsyncIterable[Any]:
        """Hold the job, and then call the model. An answer without a job is better than no answer."""
        try:
            await self.hold()
        except DurableStreamError:
            log.exception("cannot create the job of an answer; it will not be recovered", extra=_log_fields(self._job))
        source = call_model()
        if isinstance(source, AsyncIterable):
            return source
        return await resolve(source)

    async def append_before(self, finalize: Callable[[], Awaitable[None]]) -> None:
        """Append the job, and then finalize its response, so that a slow ``on_finish`` does not delay the recovery."""
        with suppress(DurableStreamError):  # The expiry of the lease appends the job instead.
            await self.append()
        await finalize()


class AnswerRecovery:
    """The jobs and the worker of one chat backend."""

    def __init__(
        self,
        client: Client,
        generate: Generate,
        start_attempt: Callable[[AnswerJob], Awaitable[JobStatus]],
        *,
        prefix: str,
        answer_lease_s: float,
        retry_delay_s: float,
        on_exhausted: Callable[[AnswerJob], object] | None,
    ) -> None:
        """Validate the settings. ``start_attempt`` runs ``generate`` if necessary, and does not wait for its end."""
        if any(character in prefix for character in RESERVED_CHARACTERS):
            raise ValueError(f"recovery needs a prefix without the characters {RESERVED_CHARACTERS}, got {prefix!r}")
        if not MIN_WRITER_LEASE_S <= retry_delay_s <= MAX_WRITER_LEASE_S:
            raise ValueError(
                f"retry_delay_s must be from {MIN_WRITER_LEASE_S} to {MAX_WRITER_LEASE_S}, got {retry_delay_s}"
            )
        self._client = client
        self._generate = generate
        self._start_attempt = start_attempt
        self._job_prefix = f"answer-jobs/{prefix}/"
        self._subscription = client.subscription(f"answers-{prefix}")
        self._wake_path = f"wakes/{self._subscription.id}"
        self._job_lease_s = min(answer_lease_s + JOB_LEASE_MARGIN_S, MAX_WRITER_LEASE_S)
        self._retry_delay_s = retry_delay_s
        self._on_exhausted = on_exhausted or _log_exhausted
        self._worker: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Create the subscription, and start the worker. The worker logs and retries an outage or a suspension."""
        try:
            with suppress(SubscriptionSuspendedError):
                await self._subscribe()
            await self._check_permissions()
        except PermissionDeniedError as error:
            raise PermissionDeniedError(
                f"cannot recover answers: the backend's token needs all scopes on {self._job_prefix} and "
                f"{self._wake_path}; mint it with --all answer-jobs/ --all wakes/ ({error})"
            ) from error
        except DurableStreamError as error:
            if not (error.retryable or error.maybe_applied):
                raise
            self._log_worker_failure(error)
        self._worker = asyncio.create_task(self._supervise_worker(), name="answer recovery")

    async def stop(self) -> None:
        """Stop the worker, so that another process takes its jobs. The answers that it has started continue."""
        # The first cancellation makes the worker release its lease. A later one ends that request during an outage.
        while self._worker is not None and not self._worker.done():
            self._worker.cancel()
            await asyncio.wait([self._worker], timeout=RELEASE_TIMEOUT_S)

    def require_same_agent(self, generate: Generate) -> None:
        """Raise ``ValueError`` unless the worker continues answers with this function."""
        if generate != self._generate:
            raise ValueError(
                f"dispatch_request got {generate!r}, but recover() would continue its answers with {self._generate!r}; "
                "pass the same function to both, and give each agent its own AiSdkChats with its own prefix"
            )

    def prepare_job(self, job: AnswerJob) -> LeasedJob:
        """Return a job whose lease outlasts that of an answer. This sends no request."""
        return LeasedJob(self._new_stream(), job, self._job_lease_s)

    @asynccontextmanager
    async def queue_after(self, job: AnswerJob) -> AsyncIterator[None]:
        """Hold a job while the block stores its question, and then append it.

        A block that fails may still have stored the question, so its job is left to the expiry of the lease.
        """
        leased = self.prepare_job(job)
        await leased.hold()
        try:
            yield
        finally:
            leased.stop_heartbeats()
        try:
            await leased.append()
        except DurableStreamError:
            # If the lease has expired early, a worker may have found no question and deleted the job.
            await self._schedule(job, MIN_WRITER_LEASE_S)

    def _new_stream(self) -> Stream:
        return self._client.stream(self._job_prefix + uuid4().hex, content_type=JSON_TYPE)

    async def _schedule(self, job: AnswerJob, delay_s: float) -> None:
        await LeasedJob(self._new_stream(), job, delay_s).create()

    async def _subscribe(self) -> None:
        await self._subscription.create(f"{self._job_prefix}*", wake_stream=self._wake_path, lease_s=WORKER_LEASE_S)

    async def _check_permissions(self) -> None:
        """Use each scope that the creation of the subscription does not need."""
        await self._client.stream(self._wake_path).read(NOW)
        probe = self._new_stream()
        await probe.create(ttl_s=JOB_TTL_S)
        await probe.close()
        await probe.delete()

    async def _supervise_worker(self) -> None:
        retry = RetryPolicy(
            max_attempts=MAX_FAILED_DELIVERIES, delay_s=self._retry_delay_s, timeout_s=DELIVERY_TIMEOUT_S
        )
        delay_s = MIN_RESTART_DELAY_S
        while True:
            started_at_s = loop_time()
            try:
                await self._subscribe()
                async with self._subscription.worker(retry=retry) as worker:
                    await worker.run(self._deliver, concurrency=CONCURRENT_DELIVERIES)
            except Exception as error:
                self._log_worker_failure(error)
            if loop_time() - started_at_s > MAX_RESTART_DELAY_S:
                delay_s = MIN_RESTART_DELAY_S
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, MAX_RESTART_DELAY_S)

    async def _deliver(self, work: WorkItem) -> None:
        """Process a job. It must not wait for the answer, which would occupy a slot and time out."""
        job = _decode_job(work)
        status = await self._start_attempt(job)
        if status in ("streaming", "postponed"):
            await self._schedule(job, self._retry_delay_s)
        elif status == "exhausted":
            await resolve(self._on_exhausted(job))
        try:
            with suppress(StreamNotFoundError):
                await _retry_write(self._client.stream(work.path).delete)
        except DurableStreamError as error:  # Repeating the delivery would create the next job twice.
            log.warning("cannot delete a processed job; it will expire", exc_info=error, extra=_log_fields(job))

    def _log_worker_failure(self, error: Exception) -> None:
        fields = {"subscription": self._subscription.id}
        log.error("the recovery worker failed (retrying)", exc_info=error, extra={"fields": fields})


async def _retry_write(write: Callable[..., Awaitable[object]]) -> None:
    """Repeat a creation or a deletion until its outcome is known. This is safe, because no job reuses a path."""
    attempt = partial(write, timeout_s=WRITE_TIMEOUT_S)
    await retry_request(attempt, RequestKind.DEDUPLICATED_WRITE, loop_time() + WRITE_TIMEOUT_S)


def _encode_job(job: AnswerJob) -> bytes:
    fields = {"chatId": job.chat_id, "questionId": job.question_id, "tenant": job.tenant, "user": job.user}
    return json.dumps(fields).encode()


def _decode_job(work: WorkItem) -> AnswerJob:
    (fields,) = work.json()
    return AnswerJob(
        chat_id=fields["chatId"], question_id=fields["questionId"], tenant=fields["tenant"], user=fields["user"]
    )


def _log_exhausted(job: AnswerJob) -> None:
    log.error("an answer has failed and has no attempt left", extra=_log_fields(job))


def _log_fields(job: AnswerJob) -> dict[str, object]:
    return {"fields": {"tenant": job.tenant, "chat_id": job.chat_id, "question_id": job.question_id}}
