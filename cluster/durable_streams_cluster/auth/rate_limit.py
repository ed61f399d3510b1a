"""Per-principal rate limits on one node. The current time is always an argument.

Each rate limit is a token bucket that may go into debt. An append that exceeds one second's allowance is therefore
accepted, and later appends are rejected until the debt is repaid.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from math import ceil

import msgspec

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.named_limits import Limit, Usage

BURST_S = 1.0
"""Capacity of a token bucket, in seconds of its rate."""
QUOTA_BYTES_PER_STREAM = 4096
"""An upper bound on the storage that an empty stream needs for its path and its configuration."""
MIN_IMPLIED_STREAMS = 1000
"""The smallest quota on streams that a quota on bytes implies."""


class PrincipalLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of one principal. None means unlimited.

    The first three apply per node or gateway, and the storage quotas apply to the whole deployment.
    """

    requests_per_second: float | None = None
    append_bytes_per_second: float | None = None
    live_reads: int | None = None
    streams: int | None = None
    """Maximum number of existing streams that the principal owns."""
    stored_bytes: int | None = None
    """Maximum total size of those streams."""

    @property
    def max_streams(self) -> int | None:
        """The quota on streams. An empty stream counts as no bytes, so a quota on bytes also implies one on streams."""
        if self.streams is None and self.stored_bytes is not None:
            return max(self.stored_bytes // QUOTA_BYTES_PER_STREAM, MIN_IMPLIED_STREAMS)
        return self.streams

    @property
    def has_owner_quota(self) -> bool:
        """Whether a quota on streams or stored bytes is set."""
        return self.streams is not None or self.stored_bytes is not None

    @property
    def has_traffic_limit(self) -> bool:
        """Whether a rate limit or a live-read limit is set."""
        return (self.requests_per_second, self.append_bytes_per_second, self.live_reads) != (None, None, None)


class RateLimiter:
    """Enforces the rate limits and the live-read limit of one principal, across all of its tokens."""

    def __init__(self, limits: PrincipalLimits, now_ms: int) -> None:
        self.limits = limits
        self._requests = _TokenBucket(Limit.REQUEST_RATE, limits.requests_per_second, "requests", now_ms)
        self._heartbeats = _TokenBucket(Limit.REQUEST_RATE, limits.requests_per_second, "lease heartbeats", now_ms)
        """A separate allowance, so that a principal's other requests cannot make its writer leases expire."""
        self._bytes = _TokenBucket(Limit.APPEND_RATE, limits.append_bytes_per_second, "append bytes", now_ms)
        self.live_reads = 0
        """The number of open live reads."""

    def charge(self, now_ms: int, *, requests: int = 0, append_bytes: int = 0, is_heartbeat: bool = False) -> None:
        """Charge requests and bytes that are about to be appended. ``is_heartbeat`` selects the request allowance.

        Raises:
            Overloaded: A rate limit is exceeded. Nothing is charged.
        """
        request_bucket = self._heartbeats if is_heartbeat else self._requests
        if requests:
            request_bucket.check(now_ms)
        if append_bytes:
            self._bytes.check(now_ms)
        request_bucket.consume(requests)
        self._bytes.consume(append_bytes)

    def add_request_debt(self, requests: int) -> None:
        """Charge the additional cost of an admitted request. Only later requests can be rejected because of it."""
        self._requests.consume(requests)

    def check_append_bytes(self, now_ms: int) -> None:
        """Raise Overloaded if appended bytes would be rejected now, so that the caller need not receive them."""
        self._bytes.check(now_ms)

    def is_full(self, now_ms: int) -> bool:
        """Return whether all rate limits have refilled, so that a new limiter would allow no more than this one."""
        return all(bucket.is_full(now_ms) for bucket in (self._requests, self._heartbeats, self._bytes))

    def measure(self, limit: Limit, now_ms: int) -> Usage:
        """Return the usage of one of the principal's limits. That of a rate is the allowance that has not refilled."""
        if limit is Limit.REQUEST_RATE:
            return self._requests.measure(now_ms)
        if limit is Limit.APPEND_RATE:
            return self._bytes.measure(now_ms)
        if self.limits.live_reads is None:
            return Usage(0, 0)
        return Usage(self.live_reads, self.limits.live_reads)

    @contextmanager
    def live_read(self) -> Iterator[None]:
        """Count the block as an open live read.

        Raises:
            Overloaded: The principal has reached its limit of live reads.
        """
        limit = self.limits.live_reads
        if limit is not None and self.live_reads >= limit:
            raise Overloaded(Limit.LIVE_READS, f"too many concurrent live reads: the limit is {limit}", 5)
        self.live_reads += 1
        try:
            yield
        finally:
            self.live_reads -= 1


class _TokenBucket:
    def __init__(self, limit: Limit, per_second: float | None, unit: str, now_ms: int) -> None:
        self._limit = limit
        self._per_second = per_second
        self._unit = unit
        self._tokens = (per_second or 0.0) * BURST_S
        self._last_refill_ms = now_ms

    def check(self, now_ms: int) -> None:
        if self._per_second is None:
            return
        refill = max(0, now_ms - self._last_refill_ms) * self._per_second / 1000
        self._tokens = min(self._tokens + refill, max(self._per_second * BURST_S, 1.0))
        self._last_refill_ms = now_ms
        if self._tokens <= 0:
            wait_s = ceil(-self._tokens / self._per_second) or 1
            raise Overloaded(self._limit, f"rate limit exceeded: {self._per_second:g} {self._unit} per second", wait_s)

    def is_full(self, now_ms: int) -> bool:
        return not self.measure(now_ms).used

    def measure(self, now_ms: int) -> Usage:
        per_second = self._per_second or 0.0
        capacity = per_second * BURST_S
        tokens = self._tokens + (now_ms - self._last_refill_ms) * per_second / 1000
        return Usage(max(capacity - tokens, 0.0), capacity)

    def consume(self, amount: int) -> None:
        if self._per_second is not None:
            self._tokens -= amount
