"""One attempt of a job that a task queue may deliver several times.

All attempts of a job use one producer ID, and the number of an attempt is its epoch. Each attempt holds a producer
lease, whose expiry fences it and appends its last marker in one step.

An attempt starts by acquiring the lease in a higher epoch. In one step, that fences the earlier attempt and discards
its lease, including the final message. Nothing of an earlier attempt can therefore follow the new ``running`` marker.

Several workers can acquire the same epoch, but the stream stores only one first batch per epoch. The worker whose
marker is stored owns the epoch, and the others continue with the next one. They must not give up, because the owner
may be a dead worker whose request was delayed.

Epochs start again in a recreated stream, so every write of an attempt also carries the ID of its stream.
"""

import asyncio
import contextlib
import signal
import subprocess
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from os import PathLike
from types import TracebackType
from typing import Any, Self

from durable_streams_client._internal.encoding import SerializedJson, encode_json
from durable_streams_client.errors import (
    AttemptFencedError,
    ClientClosedError,
    DurableStreamError,
    JobEndedError,
    LeaseExpiredError,
    LeaseNotHeldError,
    OutcomeUnknownError,
    ProducerFencedError,
    QuotaExceededError,
    StreamClosedError,
    StreamFullError,
    StreamNotFoundError,
)
from durable_streams_client.processes.group import ProcessGroup
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.streams.identity import require_stream_id
from durable_streams_client.streams.iterators import shield_items
from durable_streams_client.streams.job import ATTEMPT_KEY, build_marker, consume, escape_output, is_marker
from durable_streams_client.streams.job_log import PAGE_BYTES, encode_log_messages
from durable_streams_client.streams.lease import LeaseKeeper, StreamLease
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.transport.session import Session
from durable_streams_client.types import (
    NOW,
    AppendRequest,
    HeadResult,
    JobInfo,
    JobStatus,
    Offset,
    Page,
    ProducerBatch,
    WriterLease,
    has_final_marker,
    is_json,
)

PRODUCER_ID = "$attempt"
WATCH_RETRY_DELAY_S = 1.0
WATCH_PAUSE_S = 0.5
"""The time for which the watcher skips bulk output. Meanwhile, a rejected append reveals the end of the job."""
BULK_PAGE_BYTES = PAGE_BYTES // 2
EXPLAIN_TIMEOUT_S = 5.0
FENCED_GRACE_S = 2.0
"""The longest time that a command may run on after its attempt has lost the job, which another one may now run."""
WORKER_LOST = "worker lost"
NO_WORKER = "no worker"
INCOMPLETE_OUTPUT = "the end of the job's output may not have been stored"
MAX_REASON_LENGTH = 100
_END = object()
"""The last item in the queue of ``Attempt.iterate``."""


class Attempt:
    """The only writer of a job's stream, for the duration of an ``async with`` block. Created by ``Stream.attempt``.

    ::

        async with stream.attempt() as attempt:
            async for token in attempt.iterate(model.astream(prompt)):
                await attempt.append(token.text)

    Leaving the block normally completes the job and closes the stream. Entering the block, leaving it and every method
    raise ``JobEndedError`` if the stream is closed or deleted, or if a later attempt has started. Do not retry the job
    after that error, which replaces any other that leaves the block. Any other error is subject to ``retry_on``.
    """

    def __init__(
        self, session: Session, stream: StreamHandle, lease_s: float, retry_on: tuple[type[Exception], ...]
    ) -> None:
        self._session = session
        self._stream = stream
        self._lease = WriterLease(lease_s)
        self._retry_on = retry_on
        self.number: int = 0
        """The number of this attempt, which exceeds all earlier ones. It is 0 until the block is entered."""
        self.path: str = stream.path
        """The path of the job's stream."""
        self._producer: Producer | None = None
        self._stream_id: str | None = None
        self._stream_lease: LeaseKeeper | None = None
        self._is_exiting = False
        self._tasks: set[asyncio.Future[Any]] = set()
        """The watchers and the caller's work, which are cancelled when the attempt stops."""
        self._failure: DurableStreamError | None = None
        self._needs_cause = False
        """Whether the failure is a closed stream whose cause has not been fetched yet."""
        self._is_job_cancelled = False

    async def append(self, message: Any) -> None:
        """Add a message to the output. Waits for buffer space, but not for the commit.

        Args:
            message: A JSON-serializable value.

        Raises:
            TypeError, ValueError: ``message`` has no JSON form.
            JobEndedError: The job was cancelled, or its stream was deleted.
            AttemptFencedError: A later attempt has taken over. This is a ``JobEndedError``.
            LeaseExpiredError: This attempt has lost its lease, and no later one has started.
            DurableStreamError: An earlier message could not be stored, as for ``Producer.flush``.
        """
        await self.extend([message])

    async def extend(self, messages: Sequence[Any]) -> None:
        """Add several messages to the output in one call. Waits for buffer space, but not for the commit.

        Args:
            messages: JSON-serializable values.

        Raises:
            TypeError, ValueError: A message has no JSON form. None of them was added.
            DurableStreamError: The attempt has stopped, as for ``append``.
        """
        await self._send(self._encode_output(messages))

    async def write(self, data: bytes | str) -> None:
        """Add data to the attempt's log, for ``Stream.follow_log``. Waits for buffer space, but not for the commit.

        Args:
            data: Any bytes, which need not end with a line or a character. A ``str`` is encoded as UTF-8.

        Raises:
            DurableStreamError: The attempt has stopped, as for ``append``.
        """
        await self._send(self._encode_log(data))

    async def run_process(
        self,
        args: Sequence[str | PathLike[str]],
        *,
        cwd: str | PathLike[str] | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        """Run a command, and write its standard output and standard error to the log. POSIX only.

        When the command exits, its background processes may write for two more seconds, and up to 4 MiB. Then, or if
        the attempt stops or the call is cancelled, all processes get SIGTERM. In the blocking API, Ctrl-C sends SIGINT.
        SIGKILL follows after five seconds, or two if the attempt has stopped and the job was not cancelled. What they
        write meanwhile is discarded. Any other or second interruption, or this process's death, kills them at once.

        The command runs in a new session. On Linux, the signals reach all of its descendants, including daemons. If
        several jobs share a daemon, start it outside of them. On other systems, the signals reach only the command's
        process group.

        Args:
            args: The program and its arguments. Its standard input is empty.
            cwd: The working directory. Defaults to that of this process.
            env: The whole environment. Defaults to that of this process, with ``PYTHONUNBUFFERED=1`` unless it is set.

        Raises:
            subprocess.CalledProcessError: The command's exit status is not 0.
            OSError: The command could not be started.
            DurableStreamError: The attempt has stopped, as for ``append``.
        """
        self._check_running()
        with ProcessGroup(args, cwd, env) as group:
            try:
                await self._supervise(group, self.write)
            except asyncio.CancelledError:
                await group.terminate()
                raise

    async def _supervise(self, group: ProcessGroup, *writes: Callable[[bytes], Awaitable[None]]) -> None:
        """Forward a command's output. If the attempt stops, terminate the command, and raise the cause."""
        task = self._spawn(group.forward_output(*writes))
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
        if self._failure is not None:
            if not task.cancelled():
                task.exception()  # The failure replaces it.
            await self._terminate_after_failure(group)
        self._check_running()
        task.result()

    async def _terminate_after_failure(self, group: ProcessGroup) -> None:
        """Terminate a command. It gets its whole grace period only once the job is known to be cancelled."""
        timer = asyncio.get_running_loop().call_later(FENCED_GRACE_S, group.send_signal, signal.SIGKILL)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(group.terminate())
            await self._explain_failure()
            if self._is_job_cancelled:
                timer.cancel()

    async def run[T](self, work: Awaitable[T]) -> T:
        """Await ``work`` on the client's event loop, and cancel it as soon as the attempt stops.

        Args:
            work: A coroutine, such as ``model.ainvoke(prompt)``. It must not block the event loop.

        Returns:
            The result of ``work``.

        Raises:
            DurableStreamError: The attempt has stopped, as for ``append``.
        """
        task = self._spawn(work)
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
        await self._explain_failure()
        self._check_running()
        return task.result()

    def iterate[T](self, source: AsyncIterable[T]) -> AsyncIterator[T]:
        """Iterate over ``source`` on the client's event loop, and cancel it as soon as the attempt stops.

        Args:
            source: An asynchronous iterable, such as ``graph.astream(inputs)``. It must not block the event loop.

        Yields:
            The items of ``source``.

        Raises:
            DurableStreamError: The attempt has stopped, as for ``append``.
        """
        return shield_items(self._iterate(source))

    async def _iterate[T](self, source: AsyncIterable[T]) -> AsyncGenerator[T]:
        items: asyncio.Queue[Any] = asyncio.Queue()
        task = self._spawn(_forward(source, items))
        task.add_done_callback(lambda _task: items.put_nowait(_END))
        try:
            while (item := await items.get()) is not _END:
                yield item
                items.task_done()
        finally:
            task.cancel()
        await self._explain_failure()
        self._check_running()
        task.result()

    async def __aenter__(self) -> Self:
        if self.number:
            raise RuntimeError("this attempt has already started; call Stream.attempt() again for each attempt")
        try:
            await self._start()
        except DurableStreamError as error:
            raise _classify(error, self._stream.path) from None
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._producer is not None
        self._is_exiting = True
        try:
            await self._cancel_tasks()
            if exc is None:
                await self._complete()
            else:
                await self._report_exception(self._producer, exc)
        finally:
            self._stop(ClientClosedError("this attempt has ended"))
            if exc is None or isinstance(exc, Exception):  # Do not delay an exit or a cancellation.
                await self._explain_failure()

    def _encode_output(self, messages: Sequence[Any]) -> list[SerializedJson]:
        self._check_running()  # The end of the job takes precedence over an invalid message.
        return [SerializedJson(encode_json(escape_output(self.number, message))) for message in messages]

    def _encode_log(self, data: bytes | str) -> list[SerializedJson]:
        self._check_running()
        return encode_log_messages(self.number, data.encode() if isinstance(data, str) else data)

    async def _send(self, records: list[SerializedJson]) -> None:
        producer = self._check_running()
        try:
            for record in records:
                await producer.append(record)
        except DurableStreamError as error:
            failure = self._stop(error)
            await self._explain_failure()
            raise failure from None

    async def _start(self) -> None:
        # Attempts need stream IDs, which other servers lack. A new client must not drop the job after a proxy's 404.
        self._session.expect_own_server()
        head = await self._session.transport.head(self._stream.path, self._session.timeout(None))
        if head.closed:
            raise JobEndedError(self._describe_end(head.job))
        if has_final_marker(head.job):
            raise JobEndedError(f"the job {self._stream.path!r} has {head.job.status}, although its stream is open")
        if not is_json(head.content_type):
            raise ValueError(
                f"cannot start an attempt: {self._stream.path!r} is a {head.content_type} stream; "
                "create it with content_type='application/json'"
            )
        self._stream.content_type = head.content_type
        self._stream_id = require_stream_id(head, self._stream.path)
        with contextlib.ExitStack() as cleanup:
            if head.lease_duration_s is not None:
                self._stream_lease = LeaseKeeper(
                    self._session,
                    self._stream,
                    lambda _holder: None,
                    self._on_stream_lease_rejected,
                    expected_stream_id=self._stream_id,
                )
                self._stream_lease.keep(StreamLease(head.lease_duration_s))
                cleanup.callback(self._stream_lease.stop)
            self._producer, offset = await self._take_over()
            cleanup.pop_all()
        self.number = self._producer.epoch
        self._spawn(self._watch_producer(self._producer))
        self._spawn(self._watch_stream(offset))

    def _on_stream_lease_rejected(self, error: DurableStreamError) -> None:
        # The first and last appends get their own, exact outcome. The last one may itself have closed the stream.
        if self._producer is not None and not self._is_exiting:
            self._stop(error)

    async def _take_over(self) -> tuple[Producer, Offset]:
        """Store a ``running`` marker in the first unused epoch. Return the producer and the offset after the marker."""
        number = 1
        while True:
            with contextlib.ExitStack() as cleanup:
                producer = self._create_producer(number)
                cleanup.callback(producer.abort)
                try:
                    ack = await producer.append(build_marker(number, "running"))
                    result = await ack
                except DurableStreamError as error:
                    match _unwrap(error):
                        case ProducerFencedError(epoch=epoch):
                            # Skipping this epoch could make two starting workers fence each other forever.
                            number = max(epoch, number + 1)
                        case LeaseExpiredError(closed=False) | LeaseNotHeldError():
                            number += 1
                        case QuotaExceededError() | StreamFullError() if self._status_after(error) == "failed":
                            await self._report_without_producer(number, error)
                            raise
                        case _:
                            raise
                    continue
                if not result.duplicate:
                    cleanup.pop_all()
                    return producer, result.next_offset
                number += 1  # The stored marker may be this worker's own, but only a new epoch makes that certain.

    def _create_producer(self, number: int) -> Producer:
        return Producer(
            self._session,
            self._stream,
            PRODUCER_ID,
            number,
            is_new_id=True,  # Report a duplicate of the first batch as a result, not as an error.
            auto_claim=False,
            config=ProducerConfig(batch_bytes=PAGE_BYTES),  # A viewer cannot fetch a part of a batch.
            lease=WriterLease(self._lease.duration_s, build_marker(number, self._status_after(None), WORKER_LOST)),
            expected_stream_id=self._stream_id,
        )

    async def _complete(self) -> None:
        try:
            await self._check_running().close_stream(build_marker(self.number, "completed"))
        except DurableStreamError as error:
            await self._report_without_producer(self.number, self._stop(error))
            assert self._failure is not None
            raise self._failure from None

    def _status_after(self, exc: BaseException | None) -> JobStatus:
        """Return the job's status after an exception, or after the death of the worker if ``exc`` is None.

        ``SystemExit``, a time limit and the like count as a death, after which a queue delivers the job again.
        """
        is_retried = isinstance(exc, self._retry_on) if isinstance(exc, Exception) else bool(self._retry_on)
        return "interrupted" if is_retried else "failed"

    async def _report_exception(self, producer: Producer, exc: BaseException) -> None:
        """Write the buffered output and the last marker. If that fails, the expiry of the lease writes a marker.

        The end of the output usually explains an error, so it gets as much time as after a success. An exit or a
        cancellation waits for one lease duration.

        Raises:
            JobEndedError: The job must not be retried. A retry because of ``exc`` could fence a later attempt.
        """
        status = self._status_after(exc)
        finish = producer.close_stream if status == "failed" else producer.release_lease
        timeout_s = None if isinstance(exc, Exception) else self._lease.duration_s
        try:
            async with asyncio.timeout(timeout_s):
                await finish(build_marker(self.number, status, _describe(exc)))
        except TimeoutError:
            await self._report_without_producer(self.number, exc)
        except DurableStreamError as error:
            failure = self._stop(error)
            if failure is not exc and not isinstance(failure, JobEndedError):
                exc.add_note(f"{INCOMPLETE_OUTPUT}: {failure}")
            await self._report_without_producer(self.number, exc)
        if isinstance(exc, Exception) and isinstance(self._failure, JobEndedError) and self._failure is not exc:
            raise self._failure from exc

    async def _report_without_producer(self, number: int, exc: BaseException) -> None:
        """Write the last marker of an attempt whose producer has failed. The server accepts it in a full stream.

        This sends the first batch of the next epoch, which has no effect if a later attempt has started.
        """
        if isinstance(self._failure, JobEndedError):
            return
        status = self._status_after(exc)
        if status == "interrupted" and isinstance(self._failure, LeaseExpiredError):
            return  # The expiry has written such a marker.
        request = AppendRequest(
            self._stream.path,
            encode_json(build_marker(number, status, _describe(exc))),
            self._stream.content_type,
            close=status == "failed",
            producer=ProducerBatch(PRODUCER_ID, number + 1, 0),
            expected_stream_id=self._stream_id,
            release_lease=status != "failed",
        )
        try:
            await self._session.transport.begin_append(request, self._lease.duration_s)
        except DurableStreamError as error:
            # A recreated stream rejects later batches as a sequence gap. Only a first batch reveals the cause.
            if isinstance(_unwrap(error), StreamNotFoundError):
                self._failure = _classify(error, self._stream.path)

    async def _watch_producer(self, producer: Producer) -> None:
        self._stop(await producer.wait_stopped())

    async def _watch_stream(self, start: Offset) -> None:
        """Stop the attempt when the job ends or a later attempt starts, without waiting for the next heartbeat."""
        offset: Offset | None = start
        while self._failure is None:
            try:
                await self._follow_until_bulk_output(offset or await self._check_head())
                offset = None
                await asyncio.sleep(WATCH_PAUSE_S)
            except (StreamClosedError, StreamNotFoundError, ProducerFencedError) as error:
                self._stop(error)
            except DurableStreamError:  # The producer decides whether any other failure ends the attempt.
                offset = NOW
                await asyncio.sleep(WATCH_RETRY_DELAY_S)

    async def _follow_until_bulk_output(self, offset: Offset) -> None:
        """Follow the stream until a page is large. Reading back such output would cost more than writing it."""
        async with consume(self._session, self._stream, offset, self._session.timeout(None)) as pages:
            async for page in pages:
                self._check_not_fenced(page)
                if not page.closed and sum(map(len, page.bodies)) >= BULK_PAGE_BYTES:
                    return
        raise StreamClosedError("the stream is closed")

    async def _check_head(self) -> Offset:
        """Raise the error that following the stream up to its tail would have raised, or return the tail offset."""
        head = await self._fetch_head(self._session.timeout(None))
        if head.job.attempt > self.number:
            raise ProducerFencedError("a later attempt has started", head.job.attempt)
        if head.closed:
            raise StreamClosedError("the stream is closed")
        return head.offset

    async def _fetch_head(self, timeout_s: float) -> HeadResult:
        head = await self._session.transport.head(self._stream.path, timeout_s)
        if head.stream_id != self._stream_id:
            raise StreamNotFoundError("the stream was deleted and created again")
        return head

    async def _explain_failure(self) -> None:
        """Put the cause into the error for a closed stream. The server's rejection is the same for every cause."""
        if self._failure is None or not self._needs_cause:
            return
        with contextlib.suppress(DurableStreamError):
            head = await self._fetch_head(EXPLAIN_TIMEOUT_S)
            self._failure.args = (self._describe_end(head.job),)
            self._is_job_cancelled = head.job.status == "cancelled"
        self._needs_cause = False

    def _describe_end(self, job: JobInfo) -> str:
        """Return the error message for a job whose stream is closed."""
        if job == JobInfo("failed", self.number, WORKER_LOST):
            return (
                f"the job {self._stream.path!r} has failed ({WORKER_LOST}): attempt {self.number} lost its lease, "
                f"because the cluster got no heartbeat for {self._lease.duration_s:g} s. Check the network and whether "
                "this process was paused or blocked, or use a longer lease"
            )
        return _describe_status(self._stream.path, job)

    def _check_not_fenced(self, page: Page) -> None:
        for message in page.json():
            if is_marker(message) and message[ATTEMPT_KEY] != self.number:
                raise ProducerFencedError("a later attempt has started", message[ATTEMPT_KEY])

    def _spawn[T](self, work: Awaitable[T]) -> asyncio.Future[T]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        if self._producer is None or self._failure is not None:
            task.cancel()
        return task

    async def _cancel_tasks(self) -> None:
        """Stop the work and the watchers, so that nothing mistakes the own close for a cancellation."""
        if self._failure is None:  # Otherwise they are cancelled already, and must be left to clean up.
            for task in self._tasks:
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=self._lease.duration_s)

    def _check_running(self) -> Producer:
        if self._producer is None:
            raise RuntimeError("this attempt has not started; use it as a context manager")
        if self._failure is not None:
            raise self._failure
        return self._producer

    def _stop(self, error: DurableStreamError) -> DurableStreamError:
        """Stop the producer and cancel the work. Return the first reason for which the attempt has stopped."""
        if self._failure is None:
            assert self._producer is not None
            self._failure = _classify(error, self._stream.path)
            self._needs_cause = isinstance(_unwrap(error), StreamClosedError)
            self._producer.abort()
            if self._stream_lease is not None:
                self._stream_lease.stop()
            for task in self._tasks:
                task.cancel()
        return self._failure


def _describe(exc: BaseException) -> str:
    """Return the reason that viewers see. It omits the exception's text and a command line, which may hold secrets."""
    if isinstance(exc, subprocess.CalledProcessError):
        return f"signal {-exc.returncode}" if exc.returncode < 0 else f"exit status {exc.returncode}"
    return type(exc).__name__[:MAX_REASON_LENGTH]


def _describe_status(path: str, job: JobInfo) -> str:
    """Return the error message for a job that has ended with this status."""
    if job.status == "cancelled":
        return f"the job {path!r} was cancelled: its stream is closed"
    if job.reason == NO_WORKER:
        return f"the job {path!r} has failed ({NO_WORKER}): its stream lease has expired, and its stream is closed"
    reason = f" ({job.reason})" if job.reason else ""
    return f"the job {path!r} has {job.status}{reason}: its stream is closed"


async def _forward[T](source: AsyncIterable[T], items: asyncio.Queue[T]) -> None:
    """Pass on one item at a time. One task drives ``source``, as its timeouts and context variables require."""
    try:
        async for item in source:
            items.put_nowait(item)
            await items.join()
    finally:
        if isinstance(source, AsyncGenerator):
            await source.aclose()


def _unwrap(error: DurableStreamError) -> BaseException | None:
    """Return the server's rejection, even if an earlier send of the same request has an unknown outcome."""
    return error.last_error if isinstance(error, OutcomeUnknownError) else error


def _classify(error: DurableStreamError, path: str) -> DurableStreamError:
    """Return a ``JobEndedError`` if ``error`` means that the job must not be retried, and otherwise ``error``."""
    match _unwrap(error):
        case ProducerFencedError(epoch=number):
            return AttemptFencedError(f"attempt {number} has taken over the job {path!r}; do not retry it")
        case StreamClosedError():
            return JobEndedError(
                f"the job {path!r} has ended by a cancellation, a lost lease or another attempt: its stream is closed"
            )
        case LeaseExpiredError(closed=True):
            return JobEndedError(_describe_status(path, JobInfo("failed", reason=NO_WORKER)))
        case StreamNotFoundError():
            return JobEndedError(f"the job {path!r} has no stream: it has expired, was deleted, or was never created")
        case _:
            return error
