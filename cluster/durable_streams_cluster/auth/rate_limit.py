"""What one principal uses of a node, where that is bounded. The time is an argument.

A rate may be exceeded for a moment: what is used is owed, and who owes waits. So an append that is larger than what may
be written in a second is taken, and those after it are not, until it is made up for.
"""

from math import ceil

import msgspec

from durable_streams_cluster.common.errors import Overloaded

BURST_S = 1.0
"""Whoever used nothing may use so much at once."""


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """Of one principal: the first three on one node or gateway, the others in the cluster. None: not bounded."""

    requests_per_second: float | None = None
    append_bytes_per_second: float | None = None
    live_reads: int | None = None
    streams: int | None = None
    """That it made, and that are there."""
    stored_bytes: int | None = None
    """In these together."""

    @property
    def of_storage(self) -> bool:
        """Whether what is kept is bounded."""
        return self.streams is not None or self.stored_bytes is not None

    @property
    def of_traffic(self) -> bool:
        """Whether what is asked for is."""
        return (self.requests_per_second, self.append_bytes_per_second, self.live_reads) != (None, None, None)


class Usage:
    """Of one principal, whatever tokens it comes with."""

    def __init__(self, bounds: Bounds, now_ms: int) -> None:
        self.bounds = bounds
        self._requests = _Rate(bounds.requests_per_second, "requests", now_ms)
        self._bytes = _Rate(bounds.append_bytes_per_second, "bytes of appends", now_ms)
        self.live_reads = 0
        """Open now."""

    def spend(self, now_ms: int, *, requests: int = 0, appended: int = 0) -> None:
        """So many requests, and bytes that are about to be appended. Raises Overloaded: they come too early."""
        if requests:
            self._requests.check(now_ms)
        if appended:
            self._bytes.check(now_ms)
        self._requests.use(requests)
        self._bytes.use(appended)

    def begin_live_read(self) -> None:
        """One more is open. Raises Overloaded: that would be too many."""
        most = self.bounds.live_reads
        if most is not None and self.live_reads >= most:
            raise Overloaded(f"{most} live reads at a time are what you may have", 5)
        self.live_reads += 1

    def end_live_read(self) -> None:
        """One less is."""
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
            raise Overloaded(f"{self._per_second:g} {self._what} a second are what you may send", wait_s)

    def use(self, amount: int) -> None:
        if self._per_second is not None:
            self._left -= amount
