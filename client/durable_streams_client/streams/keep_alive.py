"""Renewal of a stream's TTL while work on the stream is running."""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

from durable_streams_client.errors import ClientClosedError, DurableStreamError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import NOW

log = logging.getLogger(__name__)

RENEWALS_PER_TTL = 3
MIN_INTERVAL_S = 1 / RENEWALS_PER_TTL
"""The interval for the shortest possible TTL, which is one second."""
RECHECK_INTERVAL_S = 20
"""The interval for a stream that has no known TTL. Another process may still create it with one."""


class KeepAlive:
    """A background task that reads a stream three times per TTL. It never creates the stream.

    A writer that holds a lease on the stream does not need it, because a TTL does not expire such a stream.
    """

    def __init__(self, stream: Stream, ttl_s: int | None, *, dependencies: Sequence[Stream] = ()) -> None:
        """Prepare the task.

        Args:
            stream: The stream to renew.
            ttl_s: The expected TTL, in seconds. That of an existing stream may differ.
            dependencies: Streams with longer TTLs that ``stream`` refers to. Each renewal reads them first.
        """
        self._stream = stream
        self._dependencies = dependencies
        self._default_interval_s = ttl_s / RENEWALS_PER_TTL if ttl_s else RECHECK_INTERVAL_S
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self, delay_s: float = MIN_INTERVAL_S) -> None:
        """Start on the client's event loop. The default delay suits work that begins with a read or an append."""
        self._task = asyncio.create_task(self._run(delay_s))

    def stop(self) -> None:
        """Stop permanently. Any thread may call this, even before ``start``."""
        self._is_stopped = True
        if self._task is not None and not self._task.done():
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    async def _run(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        is_failing = False
        while not self._is_stopped:
            try:
                interval_s = await self._renew()
                is_failing = False
            except ClientClosedError:
                return
            except DurableStreamError as error:
                if not is_failing:
                    log.warning("cannot renew the TTL of stream %r; retrying: %s", self._stream.path, error)
                is_failing = True
                interval_s = MIN_INTERVAL_S
            await asyncio.sleep(interval_s)

    async def _renew(self) -> float:
        """Renew the TTL, and return the number of seconds until the next renewal."""
        try:
            ttl_s = (await self._stream.head()).ttl_s
            if not ttl_s:
                return self._default_interval_s
            for dependency in self._dependencies:
                with suppress(StreamNotFoundError):
                    await dependency.read(NOW)
            await self._stream.read(NOW)  # A HEAD request does not renew the TTL.
        except StreamNotFoundError:
            return self._default_interval_s
        return min(ttl_s / RENEWALS_PER_TTL, self._default_interval_s)
