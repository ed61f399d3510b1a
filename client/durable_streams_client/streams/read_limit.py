"""Detection of a limit on live reads that keeps a follower from reading its whole prefix."""

import asyncio
from collections.abc import Callable

from durable_streams_client.errors import DurableStreamError, OverloadedError
from durable_streams_client.types import PrefixEvent, PrefixListed, StreamData, StreamDeleted, StreamFailed

LASTING_LIMITS = ("live_reads", "unauthenticated_reads")
"""The limits that one prefix can fill for as long as its streams are open."""
MAX_WAIT_S = 55
"""The longest wait for a refused read. A server counts the reads of a dead connection for up to 52 s."""


class ReadLimitMonitor:
    """A tracker of the reads that such a limit refuses. ``client/js/connection/read-limit.js`` has the same rules.

    A refusal alone is no failure, because each closed stream frees its read once it has been delivered. The wait
    therefore starts again with each page of a stream that is closed or may turn out to be.
    """

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._refusals: dict[str | None, OverloadedError] = {}
        """The errors of the reads that are waiting, by path. The watch of the prefix has the key None."""
        self._has_refusals = asyncio.Event()
        self._live_paths: set[str] = set()
        """The streams that were open when their reads reached the tail."""
        self._has_live_page = False
        """Whether such a stream has had a page in the current second."""
        self._waited_s = 0

    def record_retry(self, path: str | None, error: DurableStreamError) -> None:
        """Record a transient error of a stream's read, or of the watch if ``path`` is None."""
        if isinstance(error, OverloadedError):
            if error.limit in LASTING_LIMITS:
                self._refusals[path] = error
                self._has_refusals.set()
        elif path is None:
            self._refusals.clear()  # An outage must not look like a full limit.
        else:
            self._refusals.pop(path, None)

    def record_event(self, event: PrefixEvent) -> None:
        """Record an event, which ends the wait of its subject."""
        match event:
            case StreamData(path, page):
                self._refusals.pop(path, None)
                if path in self._live_paths and not page.closed:
                    self._has_live_page = True
                    return
                self._waited_s = 0
                if page.up_to_date and not page.closed:
                    self._live_paths.add(path)
            case StreamDeleted(path) | StreamFailed(path):
                self._refusals.pop(path, None)
                self._live_paths.discard(path)
            case PrefixListed():
                self._refusals.pop(None, None)
            case _:
                pass

    async def wait_for_failure(self, is_drained: Callable[[], bool]) -> OverloadedError:
        """Return an error once reads have waited for ``MAX_WAIT_S``.

        Args:
            is_drained: Returns whether the caller has taken all events. Otherwise, the event that ends the wait may
                be next, so the time counts only while live pages arrive.
        """
        while self._waited_s < MAX_WAIT_S:
            await self._has_refusals.wait()
            self._has_live_page = False
            await asyncio.sleep(1)
            if not self._refusals:
                self._has_refusals.clear()
                self._waited_s = 0
            elif self._has_live_page or is_drained():
                self._waited_s += 1
        return self._create_error()

    def _create_error(self) -> OverloadedError:
        refusal = next(iter(self._refusals.values()))
        message = (
            f"cannot follow every stream under {self._prefix!r}: the limit {refusal.limit} has been full for "
            f"{MAX_WAIT_S} s ({refusal}); follow fewer streams, or use a token with a higher live-reads limit"
        )
        error = OverloadedError(message, refusal.retry_after_s, refusal.limit)
        error.retryable = False  # A caller that followed the prefix again would miss the same streams.
        return error
