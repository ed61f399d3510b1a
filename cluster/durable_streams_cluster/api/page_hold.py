"""The hold of a task on the page that it has read, which ``resources.page_budget`` counts.

A large page is charged to the task that has read it, whichever protocol or feature that task serves. A task holds one
page at a time. Its hold ends when it reads another large page, when it calls ``release_page``, or when it ends for any
reason. A request therefore needs no cleanup. A task that waits for a client or for new data after a read must drop the
page and call ``release_page`` first.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from durable_streams_cluster.common.single_flight import retrieve_exception


class PageHolder:
    """The hold of one task, in any budget."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.task: asyncio.Task[Any] | None = task
        self.on_release: Callable[[], None] | None = None
        task.add_done_callback(self._on_task_done)

    def release(self) -> None:
        """End the hold, if there is one."""
        on_release = self.on_release
        if on_release is not None:
            self.on_release = None
            on_release()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self.task = None  # The task's context refers to this object.
        self.release()
        if task.cancelled():
            retrieve_exception(task)  # Its traceback refers to the page, and is often part of a reference cycle.


_current_holder: ContextVar[PageHolder | None] = ContextVar("page_holder", default=None)
"""Set by a task's first large read. A task inherits the value of its creator, which it must ignore."""


def reset_holder() -> PageHolder:
    """Return the holder of the current task, without a page. Otherwise the task could wait for its own memory."""
    holder = _current_holder.get()
    task = asyncio.current_task()
    assert task is not None
    if holder is None or holder.task is not task:
        holder = PageHolder(task)
        _current_holder.set(holder)
    holder.release()
    return holder


def release_page() -> None:
    """End the current task's hold on its page, if it has one. The task must not keep a reference to the page."""
    holder = _current_holder.get()
    if holder is not None and holder.task is asyncio.current_task():
        holder.release()
