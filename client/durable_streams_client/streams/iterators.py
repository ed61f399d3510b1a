"""An async iterator that continues after a timeout.

A cancellation ends an async generator. After one ``asyncio.wait_for`` timeout, its caller would see a normal end, and
miss the remaining items.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Coroutine, Sequence
from contextlib import aclosing, suppress
from typing import Any

from durable_streams_client._internal.tasks import discard_exception


class ShieldedIterator[T](AsyncGenerator[T]):
    """The items of a generator of batches. Cancelling the wait for an item does not cancel the generator.

    A separate task fetches each batch on demand. If the caller is cancelled, its next call waits for the same task.
    Closing the iterator, or dropping the last reference to it, cancels that task and ends the generator.
    """

    def __init__(self, batches: AsyncGenerator[Sequence[T]]) -> None:
        self._batches = batches
        self._items: deque[T] = deque()
        self._fetch: asyncio.Task[Sequence[T] | None] | None = None

    async def __anext__(self) -> T:
        try:
            while not self._items:
                fetch = self._fetch
                if fetch is None:
                    self._fetch = asyncio.create_task(_fetch_batch(self._batches))
                    self._fetch.add_done_callback(discard_exception)
                elif not fetch.done():
                    await asyncio.wait([fetch])
                else:
                    self._fetch = None
                    batch = fetch.result()
                    if batch is None:
                        raise StopAsyncIteration
                    self._items.extend(batch)
            return self._items.popleft()
        finally:
            del self  # Otherwise the traceback of a cancellation would keep the iterator and its requests alive.

    async def next_batch(self) -> list[T]:
        """Return the next item, and all later ones that are already fetched. Raises StopAsyncIteration."""
        batch = [await anext(self), *self._items]
        self._items.clear()
        return batch

    def asend(self, _value: None, /) -> Coroutine[Any, Any, T]:
        """Return the next item."""
        return self.__anext__()

    async def athrow(self, error: Any, *_: Any) -> T:
        """End the generator, and raise ``error``. The inherited ``aclose`` calls this method."""
        self._items.clear()
        if (fetch := self._fetch) is not None:
            self._fetch = None
            fetch.cancel()
            await asyncio.wait([fetch])
        await self._batches.aclose()
        raise error

    def __del__(self) -> None:
        # The event loop closes a dropped generator, but only if no task is running it.
        if self._fetch is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self._fetch.get_loop().call_soon_threadsafe(self._fetch.cancel)


def shield_items[T](items: AsyncGenerator[T]) -> ShieldedIterator[T]:
    """Shield a generator of single items. This costs one task per item."""

    async def iterate_batches() -> AsyncGenerator[Sequence[T]]:
        async with aclosing(items):
            async for item in items:
                yield [item]

    return ShieldedIterator(iterate_batches())


async def _fetch_batch[T](batches: AsyncGenerator[Sequence[T]]) -> Sequence[T] | None:
    return await anext(batches, None)
