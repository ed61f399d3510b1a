"""Interrupts of the blocking API. ``tests/e2e/process_models`` covers gevent and real task queues."""

import asyncio
import contextlib
import inspect
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from durable_streams_client import Submission, sync
from durable_streams_client._blocking.loop_thread import LoopThread
from durable_streams_client._internal import threads
from durable_streams_client._internal.threads import ThreadFuture
from durable_streams_client.state import StateSchema
from durable_streams_client.state import sync as state_sync
from durable_streams_client.subscriptions.claim import Claim
from durable_streams_client.types import SubscriptionLeaseGrant, SubscriptionLeaseRef
from tests.client._blocking.support import (
    TIMEOUT_S,
    TimeLimit,
    frozen,
    interrupt_until_it_ends,
    poll,
    raise_asynchronously,
)

GRANT = SubscriptionLeaseGrant(SubscriptionLeaseRef("s", "wake", 1, "token"), (), 30)

FACTORIES: dict[type, Callable[[sync.Client], object]] = {
    sync.Client: lambda client: client,
    sync.Stream: lambda client: client.stream("s"),
    sync.Consumer: lambda client: client.stream("s").consume(),
    sync.Producer: lambda client: client.stream("s").producer(),
    sync.Attempt: lambda client: client.stream("s").attempt(),
    sync.Subscription: lambda client: client.subscription("s"),
    sync.Claim: lambda client: sync.Claim(client.loop, Claim(client.inner.session, GRANT)),
    sync.Worker: lambda client: client.subscription("s").worker(),
    sync.JobQueue: lambda client: client.job_queue("q"),
    sync.Submission: lambda client: sync.Submission(client.loop, Submission(None, "pending", existed=False)),
    state_sync.StreamDB: lambda client: state_sync.StreamDB(client.stream("s"), StateSchema),
}
LOCAL_METHODS = {
    "Client.__enter__",
    "Client.job_queue",
    "Client.stream",
    "Client.subscription",
    "Client.worker",
    "Consumer.__enter__",
    "JobQueue.drain",
    "JobQueue.log",
    "Stream.consume",
    "Subscription.worker",
    "Worker.drain",
}
"""The methods that never wait."""
METHODS = [
    pytest.param(cls, name, id=f"{cls.__name__}.{name}")
    for cls in FACTORIES
    for name, _ in inspect.getmembers(cls, inspect.isfunction)
    if not name.startswith("_") or name in ("__enter__", "__exit__", "__iter__")
    if f"{cls.__name__}.{name}" not in LOCAL_METHODS
]


@pytest.fixture(autouse=True)
def _check_for_interrupts_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "INTERRUPT_CHECK_INTERVAL_S", 0.001)


@pytest.fixture
def loop() -> Iterator[LoopThread]:
    with contextlib.closing(LoopThread()) as thread:
        yield thread


def test_covers_every_class() -> None:
    classes = {cls for _, cls in inspect.getmembers(sync, inspect.isclass) if cls.__module__ == sync.__name__}
    assert classes <= set(FACTORIES)


@pytest.mark.parametrize(("cls", "name"), METHODS)
def test_asynchronous_exception_interrupts_method(cls: type, name: str) -> None:
    with sync.Client("http://127.0.0.1:1") as client:
        method = getattr(FACTORIES[cls](client), name)
        required = [each for each in inspect.signature(method).parameters.values() if each.default is each.empty]
        names = [each.name for each in required if each.kind is each.POSITIONAL_OR_KEYWORD]
        arguments = [print if name == "handler" else None for name in names]
        keywords = {each.name: None for each in required if each.kind is each.KEYWORD_ONLY}

        def call() -> None:
            result = method(*arguments, **keywords)
            if isinstance(result, Iterator):
                next(result)

        with frozen(client.loop):
            interrupt_until_it_ends(call)


@pytest.mark.parametrize("method", ["result", "exception"])
@pytest.mark.parametrize("timeout_s", [None, 3600])
def test_asynchronous_exception_interrupts_wait_for_acknowledgement(method: str, timeout_s: float | None) -> None:
    interrupt_until_it_ends(lambda: getattr(ThreadFuture(), method)(timeout_s))


def test_wait_for_acknowledgement_times_out() -> None:
    with pytest.raises(TimeoutError):
        ThreadFuture().result(0.005)


def test_interrupted_close_still_stops_the_loop(loop: LoopThread) -> None:
    event_loop = loop.call(asyncio.get_running_loop)
    with frozen(loop):
        interrupt_until_it_ends(loop.close)
    poll(event_loop.is_closed)


def test_signal_handler_cancels_the_call(loop: LoopThread) -> None:
    cancelled = threading.Event()
    caller = threading.get_ident()

    async def work() -> None:
        signal.pthread_kill(caller, signal.SIGUSR1)
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    def raise_time_limit(*_: object) -> None:
        raise TimeLimit

    previous = signal.signal(signal.SIGUSR1, raise_time_limit)
    try:
        with pytest.raises(TimeLimit):
            loop.run(work())
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert cancelled.wait(TIMEOUT_S)


def test_exits_context_that_was_entered_during_the_interrupt(loop: LoopThread) -> None:
    """An attempt would otherwise renew its lease forever, because no ``with`` block ends it."""
    exited = threading.Event()

    @contextlib.asynccontextmanager
    async def lease() -> AsyncIterator[None]:
        raise_asynchronously(thread)
        with contextlib.suppress(asyncio.CancelledError):  # As if the cancellation had arrived too late.
            await asyncio.Event().wait()
        try:
            yield
        except TimeLimit:
            exited.set()

    def enter(manager: Any) -> None:
        with contextlib.suppress(TimeLimit):
            loop.enter(manager)

    thread = threading.Thread(target=enter, args=[lease()], daemon=True)
    thread.start()
    assert exited.wait(TIMEOUT_S)


@pytest.mark.parametrize("owner", ["future", "loop"])
def test_interrupt_at_the_acquisition_of_a_lock_releases_it(loop, owner):
    lock = ThreadFuture()._condition if owner == "future" else loop._lock
    caller = SimpleNamespace(is_blocked=False, was_interrupted=False)

    def acquire():
        try:
            caller.is_blocked = True  # The thread keeps the GIL until it waits for the lock.
            with lock:
                poll(lambda: False)
        except TimeLimit:
            caller.was_interrupted = True

    thread = threading.Thread(target=acquire, daemon=True)
    with lock:
        thread.start()
        poll(lambda: caller.is_blocked)
        raise_asynchronously(thread)
    thread.join(TIMEOUT_S)
    assert caller.was_interrupted
    is_released = lock.acquire(blocking=False)
    loop._lock = threading.RLock()  # The fixture could not close the loop with a lock that is still held.
    assert is_released
