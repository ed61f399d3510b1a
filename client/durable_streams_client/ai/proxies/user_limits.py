"""The limits on what one user of a ``ReadProxy`` holds in the proxy's process.

There is no limit for all users together, so no user can make the proxy reject or delay the read of another.
``chats.user_limits`` has the limits of the chat backends.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakValueDictionary

from durable_streams_client.ai.chats.errors import UserLimitError

MAX_REQUEST_BYTES = 32 * 1024 * 1024
"""The memory that the multiplexed requests of one user may take. Each holds its list of streams while it is open."""
SMALL_BUFFER_BYTES = 128 * 1024
"""The part of an HTTP response that any read may buffer without a permit, so small reads never wait for large ones."""
MAX_LARGE_BUFFERS = 8
"""The number of one user's reads that may buffer more. Further ones wait, which applies backpressure to the cluster."""


class Usage:
    """The resources of one user's open requests."""

    def __init__(self, max_reads: int) -> None:
        self._max_reads = max_reads
        self._read_count = 0
        self._request_bytes = 0
        self.large_buffers = asyncio.Semaphore(MAX_LARGE_BUFFERS)

    @contextmanager
    def hold_read(self) -> Iterator[None]:
        """Count the block as an open read. Raises UserLimitError."""
        if self._read_count >= self._max_reads:
            raise UserLimitError(f"this user has too many open reads: the limit is {self._max_reads}")
        self._read_count += 1
        try:
            yield
        finally:
            self._read_count -= 1

    @contextmanager
    def hold_request_bytes(self, size_bytes: int) -> Iterator[None]:
        """Count the memory of a multiplexed request during the block. Raises UserLimitError."""
        if self._request_bytes + size_bytes > MAX_REQUEST_BYTES:
            raise UserLimitError("this user's multiplexed reads are too large together; follow fewer streams")
        self._request_bytes += size_bytes
        try:
            yield
        finally:
            self._request_bytes -= size_bytes


class UserLimits:
    """The usage of each user who has an open request."""

    def __init__(self, max_reads: int) -> None:
        self._max_reads = max_reads
        self._usages: WeakValueDictionary[str, Usage] = WeakValueDictionary()

    def usage_of(self, user: str) -> Usage:
        """Return the usage that all open requests of a user share."""
        return self._usages.setdefault(user, Usage(self._max_reads))


class BufferMeter:
    """The size of the data that one read has received from the cluster and has not yet sent to the browser."""

    def __init__(self, usage: Usage) -> None:
        self._permits = usage.large_buffers
        self._buffered_bytes = 0
        self._has_permit = False

    async def add(self, size_bytes: int) -> None:
        """Count received bytes. If the buffer is now large, wait for one of the user's permits."""
        self._buffered_bytes += size_bytes
        if self._buffered_bytes > SMALL_BUFFER_BYTES and not self._has_permit:
            await self._permits.acquire()
            self._has_permit = True

    def clear(self) -> None:
        """Record that the buffer was sent or discarded."""
        self._buffered_bytes = 0
        if self._has_permit:
            self._has_permit = False
            self._permits.release()
