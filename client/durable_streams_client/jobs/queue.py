"""A job queue: one shared subscription for the requests of all tenants, and a log for each job."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import SystemRandom
from typing import Any
from uuid import uuid4

from durable_streams_client._internal.encoding import encode_json
from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError, OutcomeUnknownError, SubscriptionNotFoundError
from durable_streams_client.jobs import outcomes
from durable_streams_client.jobs.queued_job import QueuedJob, check_name
from durable_streams_client.streams.attempt import Attempt
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.attempts import RetryPolicy, WorkItem
from durable_streams_client.subscriptions.handlers import check_handler, invoke
from durable_streams_client.subscriptions.subscription import Subscription
from durable_streams_client.subscriptions.worker import Worker
from durable_streams_client.subscriptions.worker_claim import is_outage
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import Checkpoint, JobInfo, JobStatus

log = logging.getLogger(__name__)


class Submission:
    """The result of ``JobQueue.submit``."""

    def __init__(self, job_log: Stream, status: JobStatus, *, existed: bool) -> None:
        self._log = job_log
        self.status: JobStatus = status
        """The job's status at the time of the call."""
        self.existed: bool = existed
        """Whether the job had already been submitted or cancelled."""

    @property
    def log(self) -> Stream:
        """The job's log."""
        return self._log

    def __repr__(self) -> str:
        return f"Submission({self._log.path!r}, status={self.status!r}, existed={self.existed})"


class JobQueue:
    """A queue of jobs, which any number of workers run. ``Client.job_queue`` creates the handle without any I/O.

    A job runs at least once. It fails exactly when its request is dead-lettered. After a stop, a lost lease or another
    job's crash, it is ``interrupted``, and runs again.

    The queue ``NAME`` uses the subscription ``NAME`` and the streams under ``NAME/``. A tenant or an ID is one path
    segment of up to 200 bytes, other than ``-``, without ``*``, ``%2A``, the prefix ``hex~`` or the suffix
    ``.dead-letters``. Each method raises ``ValueError`` for any other string.
    """

    def __init__(self, session: Session, name: str, retention_s: float | None) -> None:
        check_name("queue name", name)
        if retention_s is not None and not 0 < retention_s < math.inf:
            raise ValueError(f"retention_s must be a positive number or None, got {retention_s}")
        self._original_session = session
        self._name = name
        self._retention_s = retention_s
        self._worker: Worker | None = None
        self._is_draining = False

    @property
    def _session(self) -> Session:
        return self._original_session.for_this_process()

    def log(self, tenant: str, job_id: str) -> Stream:
        """Create a handle to a job's log. This sends no request, and the job need not exist.

        Args:
            tenant: The job's tenant.
            job_id: The job's ID.

        Returns:
            The stream ``NAME/logs/TENANT/ID``. If you create it, the job is ``pending`` before it is submitted.
        """
        return self._open(tenant, job_id).log

    async def submit(self, tenant: str, job_id: str, payload: Any) -> Submission:
        """Add a job. While its log exists, a repeated call with the same payload succeeds, and changes nothing.

        Args:
            tenant: The name of a user or an organization. Tenants get equal shares of the workers' slots.
            job_id: An ID that is unique within the tenant.
            payload: A JSON-serializable value.

        Returns:
            The job's log and status, and whether it existed.

        Raises:
            StreamExistsError: The job exists with another payload, or its log was deleted before its end.
            TypeError, ValueError: ``payload`` has no JSON form.
            TooLargeError, InvalidJsonError: ``payload`` exceeds a limit of the server.
            UnavailableError, OutcomeUnknownError: An outage has outlasted the client's timeout. Repeat the call.
        """
        job = self._open(tenant, job_id)
        data = b"[" + encode_json(payload) + b"]"
        await self._repeat_if_unknown(self._subscribe)  # A subscription ignores requests that are older than itself.
        existed, info = await self._repeat_if_unknown(partial(job.submit, data, uuid4().hex))
        return Submission(job.log, info.status, existed=existed)

    async def resubmit(self, tenant: str, job_id: str, new_id: str) -> Submission:
        """Submit the payload of a failed job again, as a new job.

        Args:
            tenant: The tenant of both jobs.
            job_id: The ID of the failed job.
            new_id: The ID of the new job.

        Returns:
            The result of ``submit``.

        Raises:
            StreamNotFoundError: The job does not exist, or has expired.
            ValueError: The job has not failed, or the IDs are equal.
        """
        if new_id == job_id:
            raise ValueError(f"cannot submit the job {job_id!r} again under the same ID, because its log has ended")
        return await self.submit(tenant, new_id, await self._open(tenant, job_id).read_failed_payload())

    async def cancel(self, tenant: str, job_id: str) -> JobInfo | None:
        """Stop a job, or keep it from starting. A job that has ended keeps its status. An unknown ID is not reserved.

        Args:
            tenant: The job's tenant.
            job_id: The job's ID.

        Returns:
            The job's final status, or None if it has no log.

        Raises:
            UnavailableError, OutcomeUnknownError: An outage has outlasted the client's timeout. Repeat the call.
        """
        return await self._repeat_if_unknown(self._open(tenant, job_id).cancel)

    async def keep(self, tenant: str, job_id: str) -> None:
        """Exempt a job from the retention time, before or after its end.

        Args:
            tenant: The job's tenant.
            job_id: The job's ID.

        Raises:
            StreamNotFoundError: The job does not exist, or has expired.
            UnavailableError, OutcomeUnknownError: An outage has outlasted the client's timeout. Repeat the call.
        """
        await self._repeat_if_unknown(self._open(tenant, job_id).keep)

    async def run(
        self,
        handler: Callable[[Any, Attempt], object],
        *,
        concurrency: int = 10,
        max_attempts: int = 5,
        retry_delay_s: float = 1.0,
        timeout_s: float | None = None,
    ) -> None:
        """Run jobs until ``drain`` is called. The worker outlasts any outage of the cluster.

        The handler is cancelled if its job is cancelled, the worker stops or a lease is lost. In the blocking API, each
        call has its own thread, which cannot be cancelled. The methods of its attempt then raise an error instead.
        Its slot is freed at once, so the thread can overlap with a retry.

        Args:
            handler: A function of the payload and the running attempt. The job is completed when it returns. After an
                exception, it is retried from its start. In the asyncio API, a plain function blocks the event loop.
            concurrency: The maximum number of jobs to run at once.
            max_attempts: The number of failed attempts after which a job fails.
            retry_delay_s: The backoff after the first failure, in seconds. It doubles with each failure.
            timeout_s: The number of seconds after which an attempt is cancelled and fails. None sets no limit.

        Raises:
            TypeError: The handler is a generator, or does not take two arguments.
            ValueError: A number is not positive.
            RuntimeError: This handle is already running.
        """
        check_handler(handler, 2)
        timeout_s = math.inf if timeout_s is None else timeout_s
        retry = RetryPolicy(max_attempts=max_attempts, delay_s=retry_delay_s, timeout_s=timeout_s)
        if self._worker is not None:
            raise RuntimeError("this job queue is already running; create a handle for each worker")
        self._worker = Subscription(self._session, self._name).worker(retry=retry)
        self._worker._give_up_with(self._give_up)
        try:
            if lease_s := await self._subscribe_until_drained():
                async with self._worker as worker:
                    await worker.run(partial(self._handle, handler, lease_s), concurrency=concurrency)
        finally:
            self._worker = None
            self._is_draining = False

    async def drain(self, timeout_s: float) -> None:
        """Start no further job, and make ``run`` return once the running ones have ended.

        A handler must not await this method. In the blocking API, it does not wait, so a signal handler may call it.

        Args:
            timeout_s: The number of seconds after which the remaining jobs are interrupted. That counts no failure,
                and they go first in the next worker.
        """
        self._is_draining = True
        if self._worker is not None:
            await self._worker.drain(timeout_s)

    def _open(self, tenant: str, job_id: str) -> QueuedJob:
        check_name("tenant", tenant)
        check_name("job ID", job_id)
        return QueuedJob(self._session, self._name, f"{tenant}/{job_id}", self._retention_s)

    def _open_requested(self, work: WorkItem) -> QueuedJob:
        name = work.path.removeprefix(f"{self._name}/requests/")
        return QueuedJob(self._session, self._name, name, self._retention_s)

    async def _handle(self, handler: Callable[[Any, Attempt], object], lease_s: float, work: WorkItem) -> None:
        job = self._open_requested(work)
        (payload,) = work.json()
        # With equal leases, a handler that blocks the event loop loses both, which counts as a crash.
        await outcomes.run_attempt(job.log, lambda attempt: attempt.run(invoke(handler, payload, attempt)), lease_s)
        if await job.clean_up(may_have_letter=work.attempt > 1, data=work.data) is None:
            log.warning("job has no log; removed its request", extra={"fields": {"stream": work.path}})

    async def _give_up(self, work: WorkItem, checkpoint: Checkpoint) -> bool:
        job = self._open_requested(work)
        has_failed = await outcomes.give_up(job.log, work, checkpoint)
        await job.clean_up(may_have_letter=True)
        return has_failed

    async def _subscribe(self) -> float:
        """Create the subscription if necessary, and return its lease. An operator may have chosen another."""
        pattern = f"{self._name}/requests/*/*"
        with suppress(SubscriptionNotFoundError):
            info = await self._session.transport.subscriptions.get(self._name, self._session.timeout(), is_brief=True)
            if info.pattern == pattern:
                return info.lease_s
        info = await Subscription(self._session, self._name).create(
            pattern, wake_stream=f"{self._name}/wakes", shared=True
        )
        return info.lease_s

    async def _subscribe_until_drained(self) -> float | None:
        backoff = Backoff(SystemRandom().random)
        while not self._is_draining:
            try:
                return await self._subscribe()
            except DurableStreamError as error:
                if not is_outage(error):
                    raise
                log.warning("worker request failed (retrying): %s", error)
                await asyncio.sleep(backoff.next_delay_s())
        return None

    async def _repeat_if_unknown[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat an idempotent operation after an unknown outcome, until the client's timeout."""
        deadline_s = loop_time() + self._session.timeout()
        backoff = Backoff(SystemRandom().random)
        while True:
            try:
                return await operation()
            except OutcomeUnknownError:
                if loop_time() >= deadline_s:
                    raise
                await asyncio.sleep(backoff.next_delay_s())
