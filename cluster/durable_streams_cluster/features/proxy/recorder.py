"""Exactly-once recording of an upstream response body and its outcome."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TypeVar

from durable_streams_cluster.api.interface import Streams
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.egress.client import Reply, UpstreamError, UpstreamTimeout
from durable_streams_cluster.features.proxy.metadata import BINARY, Ending, Ledger, about_path, body_path
from durable_streams_cluster.streams.commands import Append, Producer
from durable_streams_cluster.streams.outcomes import Appended

PIECE_BYTES = 4096
"""The amount of buffered data that is appended without delay."""
PACE_S = 0.05
"""The minimum time between smaller appends. A token that arrives after a pause is therefore appended immediately."""
HELD_BYTES = 64 * 1024
"""The buffer limit. A full buffer pauses reading, which applies backpressure to the upstream server."""
FIRST_WAIT_S, LAST_WAIT_S = 0.05, 1.0
"""The bounds of the exponential backoff for failed requests to the cluster."""

T = TypeVar("T")


class _GoneError(Exception):
    """Another process closed or deleted the response's stream."""


class Pump:
    """The recorder of one response, from the arrival of its headers until its stream is closed."""

    def __init__(
        self, streams: Streams, ledger: Ledger, response: str, reply: Reply, max_bytes: int, append_bytes: int
    ) -> None:
        """Create a recorder. ``max_bytes`` limits the whole body, and ``append_bytes`` limits one append."""
        self._streams = streams
        self._ledger = ledger
        self._response = response
        self._reply = reply
        self._left = max_bytes
        self._most = min(HELD_BYTES, append_bytes)
        self._held = bytearray()
        self._seq = 0
        self._due_s = 0.0
        self._ending: Ending | None = None
        self._moved = False
        self._changed = asyncio.Event()
        self._room = asyncio.Event()

    async def run(self) -> None:
        """Record the body, store the outcome, and close the stream."""
        with self._streams.watch(about_path(self._response)) as about:
            about.call(self._look)
            receiving = asyncio.ensure_future(self._receive())
            try:
                await self._store(receiving)
            except _GoneError:
                pass
            finally:
                receiving.cancel()
                await asyncio.wait({receiving})
                self._reply.close()
        ending = self._ending or Ending.ABORTED
        await _surely(lambda: self._ledger.settle(self._response, ending))

    def stop(self, ending: Ending) -> None:
        """Stop reading from the upstream server. Data that is already buffered is still stored."""
        if self._ending is None:
            self._ending = ending
        self._changed.set()

    def _look(self) -> None:
        """Schedule a metadata check, because another process may have ended the response."""
        self._moved = True
        self._changed.set()

    # -------------------------------------------------------------------------------------------------------- receiving

    async def _receive(self) -> None:
        try:
            self.stop(await self._receive_all())
        except UpstreamTimeout:
            self.stop(Ending.TIMEOUT)
        except UpstreamError:
            self.stop(Ending.ERROR)

    async def _receive_all(self) -> Ending:
        async for piece in self._reply.pieces():
            self._held += piece[: self._left]
            self._left -= len(piece)
            if self._left < 0:
                return Ending.TOO_LARGE
            self._changed.set()
            while len(self._held) >= HELD_BYTES:
                self._room.clear()
                await self._room.wait()
        return Ending.COMPLETE

    # ---------------------------------------------------------------------------------------------------------- storing

    async def _store(self, receiving: asyncio.Future[None]) -> None:
        while self._held or self._ending is None:
            await self._until_due()
            if self._moved:
                self._moved = False
                entry = await _surely(lambda: self._ledger.find(self._response, fresh=True))
                if entry is None:
                    raise _GoneError
                if entry.ending is not None:
                    self.stop(entry.ending)
            if self._ending is not None:
                receiving.cancel()
            if self._held:
                await self._append(bytes(self._held[: self._most]))

    async def _until_due(self) -> None:
        """Wait until the buffer is due to be flushed, the metadata has changed, or the response has ended."""
        loop = asyncio.get_running_loop()
        while not (self._moved or self._ending or len(self._held) >= PIECE_BYTES):
            self._changed.clear()
            wait_s = self._due_s - loop.time() if self._held else None
            if wait_s is not None and wait_s <= 0:
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._changed.wait()

    async def _append(self, body: bytes) -> None:
        append = Append(body_path(self._response), BINARY, body, False, None, Producer("proxy", 0, self._seq))
        outcome = await _surely(lambda: self._streams.append(append))
        if not isinstance(outcome, Appended):
            raise _GoneError
        self._seq += 1
        del self._held[: len(body)]
        self._room.set()
        self._due_s = asyncio.get_running_loop().time() + PACE_S


async def _surely(ask: Callable[[], Awaitable[T]]) -> T:
    """Retry an idempotent operation with backoff until it succeeds or fails permanently."""
    wait_s = FIRST_WAIT_S
    while True:
        try:
            return await ask()
        except ClusterError as error:
            if not (error.retryable or error.maybe_applied):
                raise
        await asyncio.sleep(wait_s)
        wait_s = min(2 * wait_s, LAST_WAIT_S)
