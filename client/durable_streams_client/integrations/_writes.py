"""Retries of writes that an adapter makes idempotent with a precondition."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

from durable_streams_client._internal.retry import RequestKind, RetryState
from durable_streams_client.errors import DurableStreamError

T = TypeVar("T")


async def retry_write(write: Callable[[], Awaitable[T]], timeout_s: float) -> T:
    """Call ``write`` until its outcome is known, for example after a leader change.

    ``write`` must take effect at most once, however often it is called.

    Raises:
        DurableStreamError: The write was rejected, or ``timeout_s`` seconds have passed. The error is
            ``OutcomeUnknownError`` if any attempt may have taken effect.
    """
    loop = asyncio.get_running_loop()
    retries = RetryState(RequestKind.DEDUPLICATED_WRITE, loop.time() + timeout_s, random.random)
    while True:
        started_s = loop.time()
        try:
            return await write()
        except DurableStreamError as error:
            await asyncio.sleep(retries.on_failure(error, started_s, loop.time()))
