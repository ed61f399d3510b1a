"""The blocking API, for programs without an event loop.

::

    from durable_streams_client.sync import Client

    with Client("n1:4438,n2:4438,n3:4438") as client:
        chat = client.stream("chat/1")
        chat.create(content_type="application/json")
        chat.append({"say": "hi"})

Names and arguments are those of the asyncio API. Each client runs an event loop in a background thread, and several
threads may share a client.
"""

import asyncio
import atexit
import codecs
import contextlib
import os
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future
from types import TracebackType
from typing import Any, Self, TypeVar

from durable_streams_client import client
from durable_streams_client.errors import ClientClosedError, DurableStreamError
from durable_streams_client.streams import consumer, producer, stream
from durable_streams_client.streams.producer import ProducerLimits
from durable_streams_client.subscriptions import claim, subscription, worker
from durable_streams_client.subscriptions.worker import Work
from durable_streams_client.transport.base import DEFAULT_TARGET
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.session import ONE_CLIENT_PER_LOOP
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    START,
    AppendResult,
    CreateResult,
    HeadResult,
    ListedStream,
    Offset,
    Page,
    SubscriptionInfo,
    Token,
)

__all__ = ["Client", "DurableStreamError", "Follower", "Producer", "Stream", "Subscription", "Worker"]

T = TypeVar("T")


class LoopThread:
    """An event loop in a background thread, which starts with the first call."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self._thread: threading.Thread | None = None
        """Unlike ``_running``, this stays set during ``close``, which runs callbacks on the thread."""
        self._closed = False
        self._tracked: set[Future[Any]] = set()

    def track(self, future: "Future[Any]") -> None:
        """Fail ``future`` if it is still pending when the loop closes. Must be called on the loop."""
        self._tracked.add(future)
        future.add_done_callback(self._tracked.discard)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupt of the caller cancels it."""
        future = self.submit(coroutine)
        try:
            return self.wait(future)
        except BaseException:
            future.cancel()
            raise

    def wait(self, future: "Future[T]") -> T:
        """Return the result of a submitted coroutine. An interrupt of the caller leaves it running."""
        try:
            return future.result()
        except CancelledError:
            raise ClientClosedError("this client was closed meanwhile") from None

    def call(self, function: Callable[[], T]) -> T:
        """Call a function on the loop's thread, directly if that is the current thread."""

        async def invoke() -> T:
            return function()

        return function() if threading.current_thread() is self._thread else self.run(invoke())

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> "Future[T]":
        """Schedule a coroutine on the loop. The loop's own thread must not do this: waiting would deadlock it."""
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise RuntimeError("a callback of an acknowledgement must not wait: hand what follows to another thread")
        if self._pid != os.getpid():
            coroutine.close()
            raise ClientClosedError(f"this client was made in another process; {ONE_CLIENT_PER_LOOP}")
        with self._lock:
            if self._closed:
                coroutine.close()
                raise ClientClosedError("this client was closed")
            if self._running is None:
                loop = asyncio.new_event_loop()
                # A daemon thread, so that a program that forgets to close its client still exits.
                thread = threading.Thread(target=loop.run_forever, name="durable-streams", daemon=True)
                self._running, self._thread = (loop, thread), thread
                thread.start()
                atexit.register(self.close)
            return asyncio.run_coroutine_threadsafe(coroutine, self._running[0])

    def close(self) -> None:
        """Cancel all tasks, stop the thread and fail the tracked futures."""
        if self._pid != os.getpid():
            return  # The thread belongs to the parent process.
        with self._lock:
            self._closed = True
            running, self._running = self._running, None
        if running is None:
            return
        loop, thread = running
        atexit.unregister(self.close)
        with contextlib.suppress(CancelledError):
            asyncio.run_coroutine_threadsafe(_cancel_all_tasks(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
        for future in tuple(self._tracked):
            future.set_exception(ClientClosedError("this client was closed; it may or may not have happened"))


async def _cancel_all_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)
    await asyncio.get_running_loop().shutdown_asyncgens()


class Client:
    """See ``durable_streams_client.Client``."""

    def __init__(
        self,
        target: str | Sequence[str] = DEFAULT_TARGET,
        *,
        token: Token | None = None,
        headers: RequestHeaders | None = None,
        tls: Tls | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        self._inner = client.Client(target, token=token, headers=headers, tls=tls, timeout_s=timeout_s)
        self._loop = LoopThread()

    def stream(self, path: str, *, content_type: str | None = None) -> "Stream":
        """See ``durable_streams_client.Client.stream``."""
        return Stream(self._loop, self._inner.stream(path, content_type=content_type))

    def subscription(self, name: str) -> "Subscription":
        """See ``durable_streams_client.Client.subscription``."""
        return Subscription(self._loop, self._inner.subscription(name))

    def subscriptions(self, *, timeout_s: float | None = None) -> Sequence[SubscriptionInfo]:
        """See ``durable_streams_client.Client.subscriptions``."""
        return self._loop.run(self._inner.subscriptions(timeout_s=timeout_s))

    def worker(self, wake_stream: str = "", **options: Any) -> "Worker":
        """See ``durable_streams_client.Client.worker``."""
        return Worker(self._loop, self._inner.worker(wake_stream, **options))

    def list(self, prefix: str = "", *, after: str = "", timeout_s: float | None = None) -> Iterator[ListedStream]:
        """See ``durable_streams_client.Client.list``."""
        found = self._inner.list(prefix, after=after, timeout_s=timeout_s)
        while (each := self._loop.run(_next(found))) is not None:
            yield each

    def close(self) -> None:
        """See ``durable_streams_client.Client.aclose``."""
        try:
            self._loop.run(self._inner.aclose())
        except ClientClosedError:
            return
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Stream:
    """See ``durable_streams_client.Stream``."""

    def __init__(self, loop: LoopThread, inner: stream.Stream) -> None:
        self.loop, self.inner = loop, inner

    @property
    def path(self) -> str:
        """Where it is."""
        return self.inner.path

    @property
    def content_type(self) -> str | None:
        """Of the stream, as far as it is known here."""
        return self.inner.content_type

    def create(self, **options: Any) -> CreateResult:
        """See ``durable_streams_client.Stream.create``."""
        return self.loop.run(self.inner.create(**options))

    def fork(self, path: str, **options: Any) -> "Stream":
        """See ``durable_streams_client.Stream.fork``."""
        return Stream(self.loop, self.loop.run(self.inner.fork(path, **options)))

    def append(self, data: Any, **options: Any) -> AppendResult:
        """See ``durable_streams_client.Stream.append``."""
        return self.loop.run(self.inner.append(data, **options))

    def close(self, *, timeout_s: float | None = None) -> AppendResult:
        """See ``durable_streams_client.Stream.close``."""
        return self.loop.run(self.inner.close(timeout_s=timeout_s))

    def delete(self, *, timeout_s: float | None = None) -> bool:
        """See ``durable_streams_client.Stream.delete``."""
        return self.loop.run(self.inner.delete(timeout_s=timeout_s))

    def head(self, *, timeout_s: float | None = None) -> HeadResult:
        """See ``durable_streams_client.Stream.head``."""
        return self.loop.run(self.inner.head(timeout_s=timeout_s))

    def read(self, offset: Offset = START, *, max_bytes: int = 0, timeout_s: float | None = None) -> Page:
        """See ``durable_streams_client.Stream.read``."""
        return self.loop.run(self.inner.read(offset, max_bytes=max_bytes, timeout_s=timeout_s))

    def follow(self, offset: Offset | None = None, **options: Any) -> "Follower":
        """See ``durable_streams_client.Stream.follow``."""
        return Follower(self.loop, self.inner.follow(offset, **options))

    def producer(
        self,
        id: str | None = None,  # noqa: A002
        *,
        epoch: int = 0,
        auto_claim: bool = False,
        limits: ProducerLimits | None = None,
    ) -> "Producer":
        """See ``durable_streams_client.Stream.producer``."""
        return Producer(self.loop, self.inner.producer(id, epoch=epoch, auto_claim=auto_claim, limits=limits))


class Follower:
    """See ``durable_streams_client.Follower``."""

    def __init__(self, loop: LoopThread, inner: consumer.Follower) -> None:
        self._loop, self._inner = loop, inner
        self._coming: Future[Page | None] | None = None
        """The next page: after an interrupt it is still on its way, or here, and whoever iterates next gets it."""
        self._before = inner.offset
        """Where that one begins."""

    @property
    def offset(self) -> Offset | None:
        """Where the next page begins; None: it is not known yet."""
        return self._inner.offset if self._coming is None else self._before

    @property
    def up_to_date(self) -> bool:
        """Nothing more was there when the server last said something."""
        return self._coming is None and self._inner.up_to_date

    @property
    def lag_bytes(self) -> int | None:
        """Bytes of the stream behind ``offset``, as far as the server said; None: it did not."""
        return self._inner.lag_bytes

    @property
    def closed(self) -> bool:
        """The stream is closed, and all of it was read."""
        return self._coming is None and self._inner.closed

    def __iter__(self) -> Iterator[Page]:
        while (page := self._next()) is not None:
            yield page

    def _next(self) -> Page | None:
        is_left = self._coming is not None
        if self._coming is None:
            self._before = self._inner.offset
            self._coming = self._loop.submit(_next(aiter(self._inner)))
        coming = self._coming
        try:
            page = self._loop.wait(coming)
        except BaseException:
            if coming.cancelled() or (coming.done() and coming.exception() is not None):
                self._coming = None
            raise
        self._coming = None
        return self._next() if page is None and is_left else page  # It was closed meanwhile, and goes on.

    def iter_bytes(self) -> Iterator[bytes]:
        """See ``durable_streams_client.Follower.iter_bytes``."""
        for page in self:
            yield page.data

    def iter_text(self, encoding: str = "utf-8") -> Iterator[str]:
        """See ``durable_streams_client.Follower.iter_text``."""
        decoder = codecs.getincrementaldecoder(encoding)()
        for page in self:
            if text := decoder.decode(page.data):
                yield text

    def iter_json(self) -> Iterator[Any]:
        """See ``durable_streams_client.Follower.iter_json``."""
        for page in self:
            yield from page.json()

    def commit(self) -> None:
        """See ``durable_streams_client.Follower.commit``."""
        self._loop.run(self._inner.save(self.offset))

    def close(self) -> None:
        """See ``durable_streams_client.Follower.aclose``."""
        self._loop.run(self._inner.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Producer:
    """See ``durable_streams_client.Producer``."""

    def __init__(self, loop: LoopThread, inner: producer.Producer) -> None:
        self._loop, self._inner = loop, inner

    @property
    def id(self) -> str:
        """Names it for ever in the stream."""
        return self._inner.id

    @property
    def epoch(self) -> int:
        """Of what is sent now."""
        return self._inner.epoch

    def append(self, record: Any) -> "Future[AppendResult]":
        """See ``durable_streams_client.Producer.append``; the future is one of ``concurrent.futures``."""
        acknowledged: Future[AppendResult] = Future()
        acknowledged.set_running_or_notify_cancel()  # From here on nobody can call it off.
        self._loop.run(self._append(record, acknowledged))
        return acknowledged

    async def _append(self, record: Any, acknowledged: "Future[AppendResult]") -> None:
        def told(ack: "asyncio.Future[AppendResult]") -> None:
            if (error := ack.exception()) is not None:
                acknowledged.set_exception(error)
            else:
                acknowledged.set_result(ack.result())

        (await self._inner.append(record)).add_done_callback(told)
        self._loop.track(acknowledged)

    def flush(self) -> None:
        """See ``durable_streams_client.Producer.flush``."""
        self._loop.run(self._inner.flush())

    def close_stream(self) -> AppendResult:
        """See ``durable_streams_client.Producer.close_stream``."""
        return self._loop.run(self._inner.close_stream())

    def close(self) -> None:
        """See ``durable_streams_client.Producer.aclose``."""
        self._loop.run(self._inner.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.run(self._inner.__aexit__(kind, error, trace))


class Subscription:
    """See ``durable_streams_client.Subscription``."""

    def __init__(self, loop: LoopThread, inner: subscription.Subscription) -> None:
        self._loop, self._inner = loop, inner

    @property
    def id(self) -> str:
        """Its name."""
        return self._inner.id

    def create(self, pattern: str | None = None, **options: Any) -> SubscriptionInfo:
        """See ``durable_streams_client.Subscription.create``."""
        return self._loop.run(self._inner.create(pattern, **options))

    def read(self, *, timeout_s: float | None = None) -> SubscriptionInfo:
        """See ``durable_streams_client.Subscription.read``."""
        return self._loop.run(self._inner.read(timeout_s=timeout_s))

    def delete(self, *, timeout_s: float | None = None) -> None:
        """See ``durable_streams_client.Subscription.delete``."""
        self._loop.run(self._inner.delete(timeout_s=timeout_s))

    def link(self, *paths: str, timeout_s: float | None = None) -> None:
        """See ``durable_streams_client.Subscription.link``."""
        self._loop.run(self._inner.link(*paths, timeout_s=timeout_s))

    def unlink(self, *paths: str, timeout_s: float | None = None) -> None:
        """See ``durable_streams_client.Subscription.unlink``."""
        self._loop.run(self._inner.unlink(*paths, timeout_s=timeout_s))

    def claim(self, worker: str, *, timeout_s: float | None = None) -> "Claim":
        """See ``durable_streams_client.Subscription.claim``."""
        return Claim(self._loop, self._loop.run(self._inner.claim(worker, timeout_s=timeout_s)))

    def worker(self, name: str = "", **options: Any) -> "Worker":
        """See ``durable_streams_client.Subscription.worker``."""
        return Worker(self._loop, self._inner.worker(name, **options))


class Claim:
    """See ``durable_streams_client.Claim``."""

    def __init__(self, loop: LoopThread, inner: claim.Claim) -> None:
        self._loop, self._inner = loop, inner
        self.generation, self.streams, self.lease_s = inner.generation, inner.streams, inner.lease_s

    def ack(self, offsets: Mapping[str, Offset], *, done: bool = False, timeout_s: float | None = None) -> bool:
        """See ``durable_streams_client.Claim.ack``."""
        return self._loop.run(self._inner.ack(offsets, done=done, timeout_s=timeout_s))

    def release(self, *, timeout_s: float | None = None) -> None:
        """See ``durable_streams_client.Claim.release``."""
        self._loop.run(self._inner.release(timeout_s=timeout_s))


class Worker:
    """See ``durable_streams_client.Worker``."""

    def __init__(self, loop: LoopThread, inner: worker.Worker) -> None:
        self._loop, self._inner = loop, inner

    def __iter__(self) -> Iterator[Work]:
        aiter(self._inner)
        while (work := self._loop.run(_next(self._inner))) is not None:
            yield work

    def close(self) -> None:
        """See ``durable_streams_client.Worker.aclose``."""
        self._loop.run(self._inner.aclose())

    def __enter__(self) -> Self:
        self._loop.run(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.run(self._inner.__aexit__(kind, error, trace))


async def _next(iterator: Any) -> Any:
    """The next of an async iterator; None: there is none."""
    return await anext(iterator, None)
