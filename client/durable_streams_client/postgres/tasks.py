"""Concurrency of the connector's long-running coroutines."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, TypeVar

T = TypeVar("T")

_CONCURRENCY = 8


class SessionInterruptedError(Exception):
    """The connector must start a new session, because its view of the streams or the database is out of date."""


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


async def for_each(items: Iterable[T], action: Callable[[T], Awaitable[object]]) -> None:
    """Run an action for each item, several at a time. The first error cancels the others and is raised."""
    iterator = iter(items)

    async def work() -> None:
        for item in iterator:
            await action(item)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(_CONCURRENCY):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
