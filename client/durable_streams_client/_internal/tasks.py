"""Concurrent execution of coroutines."""

import asyncio
from collections.abc import Coroutine
from typing import Any


async def race(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Run coroutines until one returns or raises, then cancel the others and wait for them."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in tasks:
        if task in done:
            task.result()


async def wait_shielded[T](future: asyncio.Future[T]) -> T:
    """Return the result of a future, which continues if the caller is cancelled.

    Use this if a failure after the cancellation is expected. In Python 3.14, ``asyncio.shield`` logs such a failure
    with a traceback, even if its exception is retrieved.
    """
    if not future.done():
        await asyncio.wait([future])
    return future.result()


def discard_exception(future: asyncio.Future[Any]) -> None:
    """Retrieve the exception of a finished future that may have no caller left, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()
