"""Retries of write requests at a limit that will soon have space again, so that their clients see only a delay."""

import asyncio
from collections.abc import Awaitable, Callable

from durable_streams_cluster.common.errors import Overloaded, Overtaken
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.common.named_limits import Limit, LimitGroup, LimitRegistry
from durable_streams_cluster.common.tracebacks import drop_tracebacks
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.http_api.requests import has_body

MIN_DELAY_S = 0.02
MAX_DELAY_S = 0.5
"""The range of the delay between two attempts, which doubles each time."""
REQUEST_BYTES = 8 * KIB
"""Estimated memory of a waiting request, without its body."""
MAX_BUFFERED_BODY_BYTES = 320 * KIB
"""The most that a connection buffers of a body before it stops reading."""

_RATE_LIMITS = (Limit.REQUEST_RATE, Limit.APPEND_RATE)


def should_retry(error: Exception, headers: Headers) -> bool:
    """Return whether a write request should wait and try again instead of getting ``error``."""
    if not isinstance(error, Overloaded):
        return isinstance(error, Overtaken)
    if error.limit in _RATE_LIMITS:
        return _is_producer(headers)  # Other clients honor Retry-After, but the official producer never resends.
    return error.limit.group is LimitGroup.WRITES and error.limit is not Limit.WRITE_QUEUE


class WriteRetrier:
    """The runner of the steps of a write request that a limit can reject.

    The waiting requests have a memory budget of their own. Its second half is reserved for producers, and for the first
    waiting request of each principal.
    """

    def __init__(self, limits: Limits, registry: LimitRegistry) -> None:
        self._timeout_s = limits.proposal_timeout_s
        self._waiting_bytes = FairCapacity(
            Limit.HELD_REQUEST_BYTES,
            limits.shares.held_request_bytes,
            registry,
            min_allowance=REQUEST_BYTES + MAX_BUFFERED_BODY_BYTES,
        )

    async def retry[T](self, step: Callable[[], Awaitable[T]], headers: Headers, *, body_bytes: int = 0) -> T:
        """Run a step until no limit rejects it, for up to ``Limits.proposal_timeout_s``, and return its result.

        Args:
            step: The step. It must have had no effect if it raises ``Overloaded``.
            headers: The request's headers.
            body_bytes: The size of a body that has been read, if no other budget counts it.

        Raises:
            Overloaded: The limit had no space in time, or too many requests are waiting.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        delay_s = MIN_DELAY_S
        while True:
            try:
                return await step()
            except (Overloaded, Overtaken) as error:
                if not should_retry(error, headers) or loop.time() >= deadline_s:
                    raise
                drop_tracebacks(error)
            await self._wait(delay_s, headers, body_bytes)
            delay_s = min(2 * delay_s, MAX_DELAY_S)

    async def reserve(self, reserve: Callable[[], None], headers: Headers, *, body_bytes: int = 0) -> None:
        """Like ``retry``, for a step that only takes space in a limit."""

        async def step() -> None:
            reserve()

        await self.retry(step, headers, body_bytes=body_bytes)

    async def _wait(self, delay_s: float, headers: Headers, body_bytes: int) -> None:
        content_length = int(headers.get(b"content-length", MAX_BUFFERED_BODY_BYTES)) if has_body(headers) else 0
        size = REQUEST_BYTES + max(body_bytes, min(content_length, MAX_BUFFERED_BODY_BYTES))
        principal = current_principal.get()
        is_first = principal is not None and not self._waiting_bytes.is_used_by(principal)
        may_use_second_half = is_first or _is_producer(headers)
        if not may_use_second_half and 2 * self._waiting_bytes.used >= self._waiting_bytes.capacity:
            raise Overloaded(Limit.HELD_REQUEST_BYTES)
        with self._waiting_bytes.hold(size):
            await asyncio.sleep(delay_s)


def _is_producer(headers: Headers) -> bool:
    return b"producer-seq" in headers  # Lease requests have the other producer headers too, and their clients retry.
