"""Renewal of a stream's TTL while work on the stream is running."""

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

from durable_streams_client.errors import ClientClosedError, DurableStreamError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import NOW

log = logging.getLogger(__name__)

RENEWALS_PER_TTL = 3
MIN_INTERVAL_S = 1 / RENEWALS_PER_TTL
"""The interval for the shortest possible TTL, which is one second."""
RECHECK_INTERVAL_S = 20
"""The longest time between two lookups of the TTL. Another client may set it or shorten it to a minute meanwhile."""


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
        self._default_interval_s = min(ttl_s / RENEWALS_PER_TTL, RECHECK_INTERVAL_S) if ttl_s else RECHECK_INTERVAL_S
        self._renewed_at_s = -math.inf
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self, delay_s: float = MIN_INTERVAL_S) -> None:
        """Start on the client's event loop. The default delay suits work that begins with a read or an append."""
        self._task = asyncio.create_task(self._run(min(delay_s, RECHECK_INTERVAL_S)))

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
        """Look up the TTL, and renew it unless the next call is soon enough. Return the seconds until that call."""
        try:
            ttl_s = (await self._stream.head()).ttl_s
            if not ttl_s:
                return self._default_interval_s
            interval_s = min(ttl_s / RENEWALS_PER_TTL, self._default_interval_s)
            now_s = loop_time()
            if now_s + interval_s >= self._renewed_at_s + ttl_s / RENEWALS_PER_TTL:
                for dependency in self._dependencies:
                    with suppress(StreamNotFoundError):
                        await dependency.read(NOW)
                await self._stream.read(NOW)  # A HEAD request does not renew the TTL.
                self._renewed_at_s = now_s
        except StreamNotFoundError:
            return self._default_interval_s
        return interval_s
