"""The hand-written base classes of the blocking API.

``tools/generate_sync.py`` derives the classes of ``sync`` from these. It copies the class docstring, and adds a method
for each public method of the wrapped asyncio class. That method calls ``_NAME`` if the base class defines it, and
otherwise runs the asyncio method on the loop. A special method that a base class defines is not generated.
"""

import asyncio
import contextlib
import inspect
import signal
import sys
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from os import PathLike
from typing import Any, Self

from durable_streams_client import client
from durable_streams_client._blocking.exit_flush import has_ended_by_ctrl_c
from durable_streams_client._blocking.loop_thread import Handoff, LoopThread
from durable_streams_client._blocking.record_queue import BlockingRecordFuture, Record, RecordQueue
from durable_streams_client._internal.encoding import encode_record
from durable_streams_client._internal.threads import call_in_thread
from durable_streams_client.errors import ClientClosedError, DurableStreamError
from durable_streams_client.jobs import queue as job_queue
from durable_streams_client.processes.group import ProcessGroup
from durable_streams_client.streams import attempt, consumer, producer, stream
from durable_streams_client.subscriptions import attempts, claim, subscription, worker
from durable_streams_client.subscriptions.handlers import InvalidHandlerError, check_handler, refuse_generator
from durable_streams_client.types import AppendResult, Page

_ASYNC_HANDLER = "the blocking API cannot await a handler; use the asyncio API, or call attempt.run(coroutine)"


class Wrapper[T]:
    """An object of the asyncio API, and the loop on which it runs."""

    def __init__(self, loop: LoopThread, inner: T) -> None:
        self._loop = loop
        self.inner = inner

    @property
    def loop(self) -> LoopThread:
        """The loop of the process that created this object. It rejects calls from a forked child."""
        return self._loop


class ForkSafeWrapper[T](Wrapper[T]):
    """A wrapper that a forked child may use, because its object has no state that processes must not share."""

    @property
    def loop(self) -> LoopThread:
        """The loop of the current process."""
        return self._loop.for_this_process()


class Client(ForkSafeWrapper[client.Client]):
    """A blocking, thread-safe client for one cluster, over gRPC or HTTP.

    One client is enough, and it may be created at module level: a forked child opens its own connections. Use an HTTP
    URL in servers that fork or use gevent. gRPC raises ``DurableStreamError`` under gevent, and in a process that was
    forked after its parent had used gRPC.

    Every call can be interrupted: by Ctrl-C or another signal handler's exception, by gevent's ``Timeout`` or ``kill``,
    and within half a second by an asynchronous exception, such as Dramatiq's time limit. The interrupt cancels the
    call, but a write may still take effect.

    If the process exits without Ctrl-C while the client is open, the client flushes its producers as ``close`` does,
    and logs a failure.

    In addition to its documented errors, any request may raise ``AuthenticationError``, ``PermissionDeniedError``,
    ``BadRequestError``, ``OverloadedError`` or ``ClientClosedError``.
    """

    def _close(self) -> None:
        is_interrupted = client.is_interrupt(sys.exception()) or has_ended_by_ctrl_c()
        self._shut_down(flushes=not is_interrupted)

    def _shut_down(self, *, flushes: bool) -> None:
        try:
            self.loop.run(self.inner._close(flushes=flushes))
        except ClientClosedError:
            return
        except DurableStreamError:
            self.loop.close()
            raise
        self.loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, exc: BaseException | None, _traceback: object) -> None:
        self._shut_down(flushes=client.is_normal_exit(exc))


class Stream(ForkSafeWrapper[stream.Stream]):
    """A lightweight, blocking handle to the stream at one path. Created by ``Client.stream``."""


class Consumer(Wrapper[consumer.Consumer]):
    """A blocking iterator over the pages of one stream, in order and without gaps. Created by ``Stream.consume``.

    Each page contains at least one append, and only complete appends. Iteration ends after the last page of a closed
    stream. After a ``break`` or an interrupt, iterating again continues with the next item.

    The consumer retries transient failures on other nodes. Iteration raises ``StreamNotFoundError`` if the stream is
    missing, ``RetentionGoneError`` if the offset is no longer retained, and ``UnavailableError`` after
    ``retry_timeout_s`` seconds of failures. If the stream was deleted and created again, it raises one of the first
    two.
    """

    def __init__(self, loop: LoopThread, inner: consumer.Consumer) -> None:
        super().__init__(loop, inner)
        # Pages are fetched on the loop, but delivered on the caller's thread. The position therefore does not move if
        # the caller is interrupted while it waits.
        self._cursor = inner._cursor
        self._fetcher = inner._fetcher
        self._pages = Handoff(self._fetcher)

    def __enter__(self) -> Self:
        return self

    def __iter__(self) -> Iterator[Page]:
        while self._fill_cursor():
            yield from self._cursor.take_page()

    def _iter_bytes(self) -> Iterator[bytes]:
        for page in self:
            yield page.data

    def _iter_text(self, encoding: str) -> Iterator[str]:
        while self._fill_cursor():
            yield from self._cursor.take_text(encoding)

    def _iter_json(self) -> Iterator[Any]:
        while self._fill_cursor():
            yield from self._cursor.take_messages()

    def _commit(self) -> None:
        self.loop.run(self.inner.commit_offset(self._cursor.offset))  # Read the offset on the thread that moves it.

    def _fill_cursor(self) -> bool:
        """Fetch a page unless one awaits delivery. Return False at the end of the iteration."""
        if not self._cursor.has_page:
            self._fetcher.resume()
            if (page := self.loop.run(self._pages.fetch())) is not None:
                self._cursor.add(page)
                self._pages.item = None
        return self._cursor.has_page


class Producer(Wrapper[producer.Producer]):
    """A blocking, idempotent, batching writer for one stream. Created by ``Stream.producer``.

    Leaving a ``with`` block normally flushes all records. Leaving it with an exception drops the records not yet sent.

    Records of a non-JSON stream are concatenated, so include a delimiter such as a newline. After a permanent failure,
    every unacknowledged record and every later call fails.

    A producer with a writer lease renews it in the background until the producer is closed, aborted or fails. Always
    end it in one of these ways, or the lease lasts as long as the client.

    Callbacks on the futures from ``append`` run on the client's background thread and must not call blocking methods.
    """

    def __init__(self, loop: LoopThread, inner: producer.Producer) -> None:
        super().__init__(loop, inner)
        self._queue = RecordQueue(loop, inner)

    def _append(self, record: Any) -> Future[AppendResult]:
        return self._enqueue(encode_record(record, self._get_content_type()), is_batch=False)

    def _append_batch(self, data: Any) -> Future[AppendResult]:
        return self._enqueue(producer.encode_batch(data, self._get_content_type()), is_batch=True)

    def _get_content_type(self) -> str:
        self.loop.check_usable()
        handle = self.inner._stream
        return handle.content_type or self.loop.run(handle.get_content_type())

    def _enqueue(self, data: bytes, *, is_batch: bool) -> Future[AppendResult]:
        acknowledged = BlockingRecordFuture()
        self._queue.put([Record(data, is_batch, acknowledged)])
        return acknowledged


class Attempt(Wrapper[attempt.Attempt]):
    """The only writer of a job's stream, for the duration of a ``with`` block. Created by ``Stream.attempt``.

    Leaving the block normally completes the job and closes the stream. Entering the block, leaving it and every method
    raise ``JobEndedError`` if the stream is closed or deleted, or if a later attempt has started. Do not retry the job
    after that error, which replaces any other that leaves the block. Any other error is subject to ``retry_on``.

    Python cannot interrupt a blocking call. Pass the asynchronous form of a long call to ``run`` or ``iterate``, so
    that a cancellation stops it. It runs on the client's background thread, and must not call blocking methods.
    """

    def __init__(self, loop: LoopThread, inner: attempt.Attempt) -> None:
        super().__init__(loop, inner)
        self._queue: RecordQueue | None = None

    def _append(self, message: Any) -> None:
        self._extend([message])

    def _extend(self, messages: Sequence[Any]) -> None:
        self._send(self._get_queue(), self.inner._encode_output(messages))

    def _write(self, data: bytes | str) -> None:
        self._send(self._get_queue(), self.inner._encode_log(data))

    def _get_queue(self) -> RecordQueue:
        self.loop.check_usable()
        return self._queue or self.loop.call(self._create_queue)

    def _create_queue(self) -> RecordQueue:
        if self._queue is None:  # Another thread may have been first.
            self._queue = RecordQueue(self.loop, self.inner._check_running())
        return self._queue

    def _send(self, queue: RecordQueue, records: Sequence[bytes]) -> None:
        self.inner._check_running()
        try:
            queue.put([Record(record) for record in records])
        except DurableStreamError as error:
            raise self.loop.call(partial(self.inner._stop, error)) from None

    def _run[T](self, work: Awaitable[T]) -> T:
        return self.loop.run(self.inner.run(work))

    def _run_process(
        self,
        args: Sequence[str | PathLike[str]],
        *,
        cwd: str | PathLike[str] | None,
        env: Mapping[str, str] | None,
    ) -> None:
        self.loop.call(self.inner._check_running)
        with ProcessGroup(args, cwd, env) as group:  # gevent cannot start a process on the client's thread.
            try:
                self.loop.run(self.inner._supervise(group, self.inner.write))
            except KeyboardInterrupt:
                with contextlib.suppress(ClientClosedError):
                    self.loop.run(group.terminate(signal.SIGINT))
                raise

    def _iterate[T](self, source: AsyncIterable[T]) -> Iterator[T]:
        return self.loop.iterate(self.inner.iterate(source))


class Subscription(ForkSafeWrapper[subscription.Subscription]):
    """A blocking handle to a subscription: a durable cursor over many streams that wakes a worker on new data."""


class Claim(Wrapper[claim.Claim]):
    """An exclusive lease on pending work. It lasts as long as the worker keeps calling ``ack``."""


class Worker(Wrapper[worker.Worker]):
    """A blocking iterator of ``WorkItem``. Requesting the next item marks the previous one as processed.

    Iterate inside a ``with`` block.

    An exception that leaves the block counts as a failed attempt of the current item. Call ``fail`` to report one and
    continue. ``break``, cancellation and ``KeyboardInterrupt`` release the item without counting an attempt. If a
    worker crashes, its item is repeated when its lease expires. Delivery is therefore at least once.
    """

    def _drain(self, timeout_s: float) -> None:
        self.inner._is_draining = True  # This suffices if the loop has not started.
        self.loop.submit_if_running(self.inner.drain(timeout_s))

    def __iter__(self) -> Iterator[attempts.WorkItem]:
        return self.loop.iterate(self.inner)


class Submission(ForkSafeWrapper[job_queue.Submission]):
    """The result of ``JobQueue.submit``."""


class JobQueue(ForkSafeWrapper[job_queue.JobQueue]):
    """A blocking handle to a queue of jobs, which any number of workers run. Created by ``Client.job_queue``.

    A job runs at least once. It fails exactly when its request is dead-lettered. After a stop, a lost lease or another
    job's crash, it is ``interrupted``, and runs again.

    The queue ``NAME`` uses the subscription ``NAME`` and the streams under ``NAME/``. A tenant or an ID is one path
    segment of up to 200 bytes, other than ``-``, without ``*``, ``%2A``, the prefix ``hex~`` or the suffix
    ``.dead-letters``. Each method raises ``ValueError`` for any other string.
    """

    _attempt_class: type[Attempt]

    def _run(
        self,
        handler: Callable[[Any, Any], object],
        *,
        concurrency: int,
        max_attempts: int,
        retry_delay_s: float,
        timeout_s: float | None,
    ) -> None:
        check_handler(handler, 2)
        if inspect.iscoroutinefunction(handler):
            raise InvalidHandlerError(_ASYNC_HANDLER)
        running = self.loop.submit(
            self.inner.run(
                partial(self._call_in_thread, handler),
                concurrency=concurrency,
                max_attempts=max_attempts,
                retry_delay_s=retry_delay_s,
                timeout_s=timeout_s,
            )
        )
        try:
            running.result()
        finally:
            if not running.done():  # The caller was interrupted. Return the jobs before it closes the client.
                self.loop.run(self.inner.drain(0))

    async def _call_in_thread(
        self, handler: Callable[[Any, Any], object], payload: Any, inner: attempt.Attempt
    ) -> None:
        def call() -> object:
            try:
                return handler(payload, self._attempt_class(self.loop, inner))
            except (SystemExit, KeyboardInterrupt, StopIteration) as error:  # These would stop or hang the event loop.
                raise RuntimeError(f"the handler raised {error!r}") from error

        result = await asyncio.wrap_future(call_in_thread(call))
        if inspect.iscoroutine(result):
            result.close()
            raise InvalidHandlerError(_ASYNC_HANDLER)
        refuse_generator(result)

    def _drain(self, timeout_s: float) -> None:
        self.inner._is_draining = True  # This suffices if the loop has not started.
        self.loop.submit_if_running(self.inner.drain(timeout_s))
