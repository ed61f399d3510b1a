"""The loop that retries a unary request by the rules of ``_internal.retry``."""

import asyncio
from collections.abc import Awaitable, Callable
from random import SystemRandom

from durable_streams_client._internal.retry import RequestKind, RetryState
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.clock import loop_time

RANDOM = SystemRandom()


async def retry_request[T](
    attempt: Callable[[], Awaitable[T]],
    kind: RequestKind,
    deadline_s: float,
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> tuple[T, bool]:
    """Call ``attempt`` until it succeeds, the retry rules forbid another call, or the loop time reaches ``deadline_s``.

    Returns:
        The result, and whether an earlier attempt may have taken effect.

    Raises:
        DurableStreamError: The last failure, converted to an unknown outcome if any attempt may have taken effect.
    """
    retries = RetryState(kind, deadline_s, RANDOM.random)
    while True:
        started_s = loop_time()
        try:
            return await attempt(), retries.maybe_applied
        except DurableStreamError as error:
            delay_s = retries.on_failure(error, started_s, loop_time())
        await sleep(delay_s)
