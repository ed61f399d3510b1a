"""The memory that a task reserves for the page that it has read, which ``resources.page_budget`` counts.

A large page is charged to the task that has read it, whichever protocol or feature that task serves. A task has one
reservation at a time. It ends when the task reads another large page, calls ``release_page``, or ends for any reason. A
request therefore needs no cleanup. A task that waits for a client or for new data after a read must drop the page and
call ``release_page`` first.
"""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from durable_streams_cluster.common.single_flight import retrieve_exception


class PageReservation:
    """The reservation of one task, in any budget."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self.task: asyncio.Task[Any] | None = task
        self.on_release: Callable[[], None] | None = None
        task.add_done_callback(self._on_task_done)

    def release(self) -> None:
        """End the reservation, if there is one."""
        on_release = self.on_release
        if on_release is not None:
            self.on_release = None
            on_release()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self.task = None  # The task's context refers to this object.
        self.release()
        if task.cancelled():
            retrieve_exception(task)  # Its traceback refers to the page, and is often part of a reference cycle.


_current_reservation: ContextVar[PageReservation | None] = ContextVar("page_reservation", default=None)
"""Set by a task's first large read. A task inherits the value of its creator, which it must ignore."""


def reset_reservation() -> PageReservation:
    """Return the reservation of the current task, without a page. Otherwise the task could wait for its own memory."""
    reservation = _current_reservation.get()
    task = asyncio.current_task()
    assert task is not None
    if reservation is None or reservation.task is not task:
        reservation = PageReservation(task)
        _current_reservation.set(reservation)
    reservation.release()
    return reservation


def release_page() -> None:
    """End the current task's reservation, if it has one. The task must not keep a reference to the page."""
    reservation = _current_reservation.get()
    if reservation is not None and reservation.task is asyncio.current_task():
        reservation.release()
