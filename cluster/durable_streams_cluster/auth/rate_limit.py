"""Per-principal rate limits on one node. The current time is always an argument.

Each rate limit is a token bucket that may go into debt. An append that exceeds one second's allowance is therefore
accepted, and later appends are rejected until the debt is repaid.
"""

from math import ceil

import msgspec

from durable_streams_cluster.common.errors import Overloaded

BURST_S = 1.0
"""Capacity of a token bucket, in seconds of its rate."""


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of one principal. None means unlimited.

    The first three apply per node or gateway, and the storage quotas apply to the whole cluster.
    """

    requests_per_second: float | None = None
    append_bytes_per_second: float | None = None
    live_reads: int | None = None
    streams: int | None = None
    """Maximum number of existing streams that the principal owns."""
    stored_bytes: int | None = None
    """Maximum total size of those streams."""

    @property
    def of_storage(self) -> bool:
        """Whether a storage quota is set."""
        return self.streams is not None or self.stored_bytes is not None

    @property
    def of_traffic(self) -> bool:
        """Whether a rate limit or a live-read limit is set."""
        return (self.requests_per_second, self.append_bytes_per_second, self.live_reads) != (None, None, None)


class Usage:
    """Enforces the rate limits and the live-read limit of one principal, across all of its tokens."""

    def __init__(self, bounds: Bounds, now_ms: int) -> None:
        self.bounds = bounds
        self._requests = _Rate(bounds.requests_per_second, "requests", now_ms)
        self._bytes = _Rate(bounds.append_bytes_per_second, "append bytes", now_ms)
        self.live_reads = 0
        """The number of open live reads."""

    def spend(self, now_ms: int, *, requests: int = 0, appended: int = 0) -> None:
        """Charge requests and bytes that are about to be appended.

        Raises:
            Overloaded: A rate limit is exceeded. Nothing is charged.
        """
        if requests:
            self._requests.check(now_ms)
        if appended:
            self._bytes.check(now_ms)
        self._requests.use(requests)
        self._bytes.use(appended)

    def begin_live_read(self) -> None:
        """Register a new live read.

        Raises:
            Overloaded: The principal has reached its limit of live reads.
        """
        most = self.bounds.live_reads
        if most is not None and self.live_reads >= most:
            raise Overloaded(f"too many concurrent live reads: the limit is {most}", 5)
        self.live_reads += 1

    def end_live_read(self) -> None:
        """Unregister a live read that has ended."""
        self.live_reads -= 1


class _Rate:
    def __init__(self, per_second: float | None, what: str, now_ms: int) -> None:
        self._per_second = per_second
        self._what = what
        self._left = (per_second or 0.0) * BURST_S
        self._since_ms = now_ms

    def check(self, now_ms: int) -> None:
        if self._per_second is None:
            return
        came = max(0, now_ms - self._since_ms) * self._per_second / 1000
        self._left = min(self._left + came, max(self._per_second * BURST_S, 1.0))
        self._since_ms = now_ms
        if self._left <= 0:
            wait_s = ceil(-self._left / self._per_second) or 1
            raise Overloaded(f"rate limit exceeded: {self._per_second:g} {self._what} per second", wait_s)

    def use(self, amount: int) -> None:
        if self._per_second is not None:
            self._left -= amount
