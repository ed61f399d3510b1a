"""Concurrency of the connector's long-running coroutines."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

_CONCURRENCY = 8


class SessionInterruptedError(Exception):
    """The connector must start a new session, because its view of the streams or the database is out of date."""


async def for_each[T](items: Iterable[T], action: Callable[[T], Awaitable[object]]) -> None:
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
