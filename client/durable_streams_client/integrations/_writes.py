"""Writes that are safe to resend after an unknown outcome, and that do not undo the deletion of a stream."""

import contextlib
from collections.abc import Awaitable, Callable

from durable_streams_client._internal.retry import RequestKind
from durable_streams_client.errors import StreamExistsError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.retry_loop import retry_request


async def retry_write[T](write: Callable[[], Awaitable[T]], timeout_s: float) -> T:
    """Call ``write`` until its outcome is known, for example after a leader change.

    ``write`` must take effect at most once, however often it is called.

    Raises:
        DurableStreamError: The write was rejected, or ``timeout_s`` seconds have passed. The error is
            ``OutcomeUnknownError`` if any attempt may have taken effect.
    """
    result, _ = await retry_request(write, RequestKind.DEDUPLICATED_WRITE, loop_time() + timeout_s)
    return result


def check_ttl(ttl_s: int | None) -> None:
    """Raise ValueError if a stream with this TTL would be rejected, or would expire before its first append."""
    if ttl_s is not None and (not isinstance(ttl_s, int) or ttl_s < 1):
        raise ValueError(f"ttl_s must be an integer of at least 1, or None to disable expiry, not {ttl_s!r}")


async def ensure_stream(stream: Stream, ttl_s: int | None, timeout_s: float, body: bytes = b"") -> None:
    """Create a stream unless it exists, even if another writer has just created it with another TTL."""

    async def create() -> None:
        with contextlib.suppress(StreamExistsError):
            await stream.create(ttl_s=ttl_s, body=body)

    await retry_write(create, timeout_s)


class CreationGuard:
    """The creator of a session's stream. It refuses to create a stream that the session has seen to exist."""

    def __init__(self, ttl_s: int | None, timeout_s: float, remedy: str) -> None:
        """Configure the guard. ``remedy`` is the part of the error message that says how to continue."""
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._remedy = remedy
        self._seen_at_s: float | None = None

    @property
    def idle_s(self) -> float:
        """The number of seconds since the stream was last seen to exist, or 0 if it has not been seen."""
        return 0 if self._seen_at_s is None else loop_time() - self._seen_at_s

    def mark_seen(self) -> None:
        """Record that the stream exists."""
        self._seen_at_s = loop_time()

    def reset(self) -> None:
        """Allow the stream to be created again, because the session was cleared or has expired."""
        self._seen_at_s = None

    def reset_if_expired(self) -> None:
        """Allow a new stream if the session has been idle for its whole TTL. Call this only when new work starts."""
        if self._ttl_s is not None and self.idle_s >= self._ttl_s:
            self.reset()

    async def create(self, stream: Stream) -> None:
        """Create the missing stream, or raise StreamNotFoundError if it has existed."""
        if self._seen_at_s is not None:
            raise StreamNotFoundError(f"cannot write to {stream.path!r}: it was deleted or has expired; {self._remedy}")
        await ensure_stream(stream, self._ttl_s, self._timeout_s)
        self.mark_seen()
