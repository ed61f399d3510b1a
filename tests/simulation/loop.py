"""Virtual-time event loop that runs several simulated processes.

Time jumps to the next timer when nothing is ready to run. Tasks, timers and callbacks inherit the context of the
process that created them. The callbacks of a paused process are deferred until it resumes (SIGSTOP), those of a dead
process never run (SIGKILL), and a process with a fast clock has fast timers.
"""

import asyncio
import contextlib
import heapq
from collections import deque
from contextvars import Context, ContextVar, copy_context
from typing import Any, Protocol


class Process(Protocol):
    """The state of a simulated process that affects scheduling."""

    ended: bool
    paused: bool
    rate: float
    """Clock rate: seconds on the process's clock per second of virtual time."""
    deferred: list[asyncio.Handle]


CURRENT_PROCESS: ContextVar[Process | None] = ContextVar("process", default=None)


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop with virtual time and a deterministic order of callbacks."""

    _ready: deque[asyncio.Handle]
    """The queue of the base class."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        """Heap of timers. Timers with the same deadline fire in the order in which they were scheduled."""
        self._timer_seq = 0
        self.set_exception_handler(self._record_failure)
        self._tasks: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks. Collecting one of a dead process would run its cleanup code at an arbitrary time."""
        self._prune_at = 0
        self.set_task_factory(self._create_task)
        self.failures: list[BaseException] = []
        """Unhandled exceptions that were reported to the loop."""

    def time(self) -> float:
        return self.now_s

    def call_later(
        self, delay: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        process = CURRENT_PROCESS.get() if context is None else context.get(CURRENT_PROCESS)
        return self.call_at(
            self.now_s + (delay if process is None else delay / process.rate), callback, *args, context=context
        )

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self._timer_seq += 1
        heapq.heappush(self._timers, (when, self._timer_seq, timer))
        return timer

    def _record_failure(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if "never retrieved" in context["message"]:
            return  # The task's owner was killed. The report comes from garbage collection, at an arbitrary time.
        error = context.get("exception")
        self.failures.append(error if error is not None else AssertionError(str(context.get("message"))))

    def _check_closed(self) -> None:
        """Allow scheduling after close, since abandoned coroutines run their cleanup when they are collected."""

    def _write_to_self(self) -> None:
        pass

    def _process_events(self, event_list: Any) -> None:
        pass

    def _run_once(self) -> None:
        ready = self._ready
        timers = self._timers
        if not ready:
            while timers and timers[0][2]._cancelled:
                heapq.heappop(timers)
            assert timers, "deadlock: all tasks are blocked and no timer is pending"
            self.now_s = max(self.now_s, timers[0][0])
        while timers and timers[0][0] <= self.now_s:
            ready.append(heapq.heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle._context.get(CURRENT_PROCESS)  # type: ignore[attr-defined]
            if process is None or not (process.ended or process.paused):
                handle._run()
            elif not process.ended:
                process.deferred.append(handle)

    def discard_pending(self) -> None:
        """Discard all unfinished tasks, callbacks and timers."""
        asyncio._set_running_loop(self)  # Cleanup code may need it.
        try:
            while self._tasks:
                coroutine: Any = self._tasks.popitem()[0].get_coro()
                while (
                    getattr(coroutine, "cr_frame", None) is not None
                ):  # Each call ends at the next ``await`` in cleanup code.
                    with contextlib.suppress(Exception, asyncio.CancelledError):
                        coroutine.close()
        finally:
            asyncio._set_running_loop(None)
        self._ready.clear()
        self._timers.clear()

    def resume(self, process: Process) -> None:
        """Resume a paused process and schedule its deferred callbacks."""
        process.paused = False
        deferred = process.deferred
        process.deferred = []
        self._ready.extend(deferred)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        pass

    def _create_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(coroutine, loop=loop, **options)
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # A process may be killed at any time.
        self._tasks[task] = None
        if len(self._tasks) >= self._prune_at:
            self._tasks = {task: None for task in self._tasks if not task.done()}
            self._prune_at = 2 * len(self._tasks) + 100
        return task


def context_of(process: Process | None) -> Context:
    """Return a context whose tasks and callbacks belong to ``process``, or to no process if it is None."""
    context = copy_context()
    context.run(CURRENT_PROCESS.set, process)
    return context
