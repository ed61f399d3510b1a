"""The event loops on which ``async def`` tests run. ``tests/README.md`` describes the ``loop`` marker."""

import asyncio
import functools
import selectors
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import uvloop

MAX_THREAD_WAIT_S = 30


class VirtualTimeSelector(selectors.SelectSelector):
    """A selector that advances virtual time by the timeout instead of blocking."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.executor_calls: set[asyncio.Future[Any]] = set()
        """The calls in worker threads. Time stands still until they end, however busy the machine is."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 and len(self.get_map()) == 1:
            return []  # Only the loop's wakeup socket is registered, and the loop is already awake.
        # Without a pending timer, only a worker thread can make progress, so wait for it in real time.
        waits_for_thread = timeout is None or (timeout > 0 and bool(self.executor_calls))
        events = super().select(MAX_THREAD_WAIT_S if waits_for_thread else 0)
        if not events:
            assert timeout is not None, "deadlock: all tasks are blocked and no timer is pending"
            assert not waits_for_thread, "deadlock: a worker thread is blocked, so virtual time cannot advance"
            self.now_s += max(0.0, timeout)
        return events


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop with virtual time."""

    def __init__(self) -> None:
        self.virtual_selector = VirtualTimeSelector()
        super().__init__(self.virtual_selector)

    def time(self) -> float:
        return self.virtual_selector.now_s

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        call = super().run_in_executor(executor, func, *args)
        self.virtual_selector.executor_calls.add(call)
        call.add_done_callback(self.virtual_selector.executor_calls.discard)
        return call

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait for the worker threads in real time.

        ``asyncio.Runner`` passes a timeout, which would expire at once in virtual time.
        """
        await super().shutdown_default_executor()


LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
    "virtual": VirtualTimeLoop,
}


@contextmanager
def occupy_default_executor() -> Iterator[None]:
    """Keep every thread of the running loop's default executor busy."""
    released = threading.Event()
    executor = ThreadPoolExecutor(max_workers=1)
    asyncio.get_running_loop().set_default_executor(executor)
    executor.submit(released.wait)
    try:
        yield
    finally:
        released.set()


def on_new_loop(
    test: Callable[..., Awaitable[None]],
    kind: str = "asyncio",
    *,
    timeout_s: float | None = None,
    tasks_end_within_s: float | None = None,
) -> Callable[..., None]:
    """Return a function that runs ``test`` on a new event loop.

    Args:
        test: The coroutine function.
        kind: A key of ``LOOPS``.
        timeout_s: If set, the test fails after this time on the loop's clock.
        tasks_end_within_s: If set, the test fails if another task is still running this long after it has returned.
    """

    async def run_and_check(*args: object, **kwargs: object) -> None:
        async with asyncio.timeout(timeout_s):
            await test(*args, **kwargs)
        if tasks_end_within_s is not None and (others := asyncio.all_tasks() - {asyncio.current_task()}):
            _, leaked = await asyncio.wait(others, timeout=tasks_end_within_s)
            assert not leaked, f"the test leaked tasks: {leaked}"

    @functools.wraps(test)
    def run(*args: object, **kwargs: object) -> None:
        with asyncio.Runner(loop_factory=LOOPS[kind]) as runner:
            runner.run(run_and_check(*args, **kwargs))

    return run
