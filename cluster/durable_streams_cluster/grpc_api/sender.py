"""Memory accounting and timeouts for responses that gRPC is sending.

A ``grpc.aio`` server cannot withdraw a message or reset a call. If a send is cancelled, gRPC keeps the message, and the
call's status waits behind it. A send is therefore never cancelled, and counts against the response budget until gRPC
completes it. Only closing the connection frees a message that the client does not read, and that requires the relay.
"""

import asyncio
from collections.abc import Awaitable

from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import transfer_time_s
from durable_streams_cluster.grpc_api.relay import current_connection
from durable_streams_cluster.resources.backpressure import ResponseBudget

PRESSURE_POLL_S = 1.0
"""Interval between checks for memory pressure while a send is blocked."""


class ResponseSender:
    """A sender that charges each message to the response budget, and disconnects a client that does not read it.

    gRPC reports no progress within a message, so ``write_timeout_s`` is extended by the message's transfer time on a
    slow network. A send also times out if ``ResponseBudget.should_shed`` is true at one of the periodic checks.
    """

    def __init__(self, budget: ResponseBudget, write_timeout_s: float) -> None:
        self.budget = budget
        self._write_timeout_s = write_timeout_s

    async def send(self, size: int, write: Awaitable[None]) -> None:
        """Await a write of ``size`` bytes until it completes or fails."""
        await _Send(self.budget, size, write, self._write_timeout_s, reports_timeout=False).outcome

    async def send_with_timeout(self, size: int, write: Awaitable[None]) -> bool:
        """Await a write of ``size`` bytes, and return False if it times out. The call's headers must have been sent."""
        return await _Send(self.budget, size, write, self._write_timeout_s, reports_timeout=True).outcome


class _Send:
    """One write in progress. It continues if the caller is cancelled."""

    def __init__(
        self, budget: ResponseBudget, size: int, write: Awaitable[None], timeout_s: float, *, reports_timeout: bool
    ) -> None:
        self._budget = budget
        self._size = size
        self._reports_timeout = reports_timeout
        self._loop = asyncio.get_running_loop()
        self.outcome: asyncio.Future[bool] = self._loop.create_future()
        budget.charge(current_principal.get(), size)
        self._schedule_poll(timeout_s + transfer_time_s(size))
        self._task = asyncio.ensure_future(write)
        self._task.add_done_callback(self._finish)

    def _schedule_poll(self, remaining_s: float) -> None:
        delay_s = min(PRESSURE_POLL_S, remaining_s)
        self._timer = self._loop.call_later(delay_s, self._poll, remaining_s - delay_s)

    def _poll(self, remaining_s: float) -> None:
        if remaining_s > 0 and not self._budget.should_shed(self._size):
            self._schedule_poll(remaining_s)
            return
        if (connection := current_connection.get()) is not None:
            connection.abort()
        if self._reports_timeout and not self.outcome.done():
            self.outcome.set_result(False)

    def _finish(self, task: asyncio.Future[None]) -> None:
        self._timer.cancel()
        self._budget.charge(current_principal.get(), -self._size)
        if task.cancelled():
            self.outcome.cancel()
            return
        error = task.exception()
        if self.outcome.done():
            return
        if error is None:
            self.outcome.set_result(True)
        else:
            self.outcome.set_exception(error)
