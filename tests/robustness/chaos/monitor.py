"""Monitoring of the workload: acknowledgement rates, and the outage that each fault causes."""

import asyncio
import collections
import dataclasses
import datetime
import time
from collections.abc import Iterable

from tests.support.history.records import Recorder


@dataclasses.dataclass(slots=True)
class Injection:
    """One injected fault and its measured effect."""

    kind: str
    targets: tuple[str, ...]
    at: float
    """Injection time in seconds, on the clock of the history."""
    wall: str
    """Injection time in UTC, for comparison with the nodes' logs."""
    in_flight: int
    """Number of write requests in flight at injection time."""
    rate: float
    """Acknowledged appends per second before the fault."""
    since: float
    """Time from which the outage is measured. After a power cut, this is when the power returns."""
    rate_meanwhile: float = 0.0
    """Acknowledged appends per second from the fault until recovery, including the outage."""
    writable_ms: float | None = None
    """Time from ``since`` until the first acknowledgement of an append that was sent after it."""
    gap_ms: float = 0.0
    """Longest interval without an acknowledgement after the fault."""
    slowest_ms: float = 0.0
    """Highest latency of an acknowledged append."""
    changes: int = 0
    """Number of leader changes that the fault caused."""
    note: str = ""

    @property
    def pause_ms(self) -> float:
        """The longest time in which no append was acknowledged, including outages that began after the injection."""
        return max(self.writable_ms or 0.0, self.gap_ms)


class Pulse:
    """The counters and the history of one run.

    ``failed`` counts unacknowledged attempts by failure reason.
    """

    def __init__(self) -> None:
        self.recorder = Recorder()
        self.acked = 0
        self.in_flight = 0
        self.failed: collections.Counter[str] = collections.Counter()
        self.breaks: list[tuple[float, str, str]] = []
        """Live reads that were disconnected, as (time, node, reason)."""
        self.injections: list[Injection] = []
        self._began = time.monotonic()
        self._last = self._since = 0.0
        self._acked_before = self._acked_at_fault = 0
        self._gap = self._slowest = 0.0
        self._watched: Injection | None = None
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._writable: asyncio.Future[None] | None = None

    def now(self) -> float:
        """Return the seconds since the start of the run. All timestamps in the history use this clock."""
        return self.recorder.now(time.monotonic() - self._began)

    def ack(self, sent: float) -> None:
        """Record the acknowledgement of an append that was first sent at time ``sent``."""
        now = self.now()
        self.acked += 1
        self._gap = max(self._gap, now - self._last)
        self._slowest = max(self._slowest, now - sent)
        self._last = now
        watched = self._watched
        if watched is not None and watched.writable_ms is None and sent >= watched.since:
            watched.writable_ms = (now - watched.since) * 1000
            if self._writable is not None and not self._writable.done():
                self._writable.set_result(None)
        while self._waiting and self._waiting[0][0] <= self.acked:
            _, future = self._waiting.pop(0)
            if not future.done():
                future.set_result(None)

    def broke(self, node: str, how: str) -> None:
        """Record that a live read on ``node`` was disconnected."""
        self.breaks.append((self.now(), node, how))

    def inject(self, kind: str, targets: Iterable[str]) -> Injection:
        """Record the start of a fault."""
        now = self.now()
        wall = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
        self._watched = Injection(kind, tuple(targets), now, wall, self.in_flight, self.rate, now)
        self.injections.append(self._watched)
        self._acked_at_fault = self.acked
        self._gap = self._slowest = 0.0
        self._last = now
        self._writable = asyncio.get_running_loop().create_future()
        return self._watched

    def begin_again(self) -> None:
        """Measure the outage of the current fault from now on."""
        assert self._watched is not None
        self._watched.since = self._last = self.now()
        self._gap = self._slowest = 0.0

    async def writable(self, limit: float) -> bool:
        """Wait until an append that was sent after the fault is acknowledged. Return False on timeout."""
        assert self._writable is not None
        try:
            await asyncio.wait_for(asyncio.shield(self._writable), limit)
        except TimeoutError:
            return False
        return True

    async def more(self, count: int, limit: float = 60.0) -> None:
        """Wait for ``count`` more acknowledgements."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((self.acked + count, future))
        self._waiting.sort(key=lambda waiter: waiter[0])
        try:
            await asyncio.wait_for(future, limit)
        except TimeoutError:
            raise AssertionError(f"fewer than {count} appends were acknowledged within {limit:g} s") from None

    def settle(self) -> None:
        """Finish measuring the current fault."""
        now = self.now()
        if self._watched is not None:
            # Include an outage that is still in progress.
            self._watched.gap_ms = max(self._gap, now - self._last) * 1000
            self._watched.slowest_ms = self._slowest * 1000
            self._watched.rate_meanwhile = (self.acked - self._acked_at_fault) / (now - self._watched.at)
            self._watched = None

    @property
    def rate(self) -> float:
        """Acknowledged appends per second since the last call of ``measure``."""
        return (self.acked - self._acked_before) / max(1e-6, self.now() - self._since)

    def measure(self) -> None:
        """Start a new window for ``rate``."""
        self._since, self._acked_before = self.now(), self.acked
