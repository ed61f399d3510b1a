"""Monitoring of the workload: acknowledgement rates, and the outage that each fault causes."""

import asyncio
import collections
import dataclasses
import datetime
import time
from collections.abc import Iterable

from durable_streams_proto.slots import SlotMap
from tests.support.history.records import Op, Recorder


@dataclasses.dataclass(slots=True)
class Injection:
    """One injected fault and its measured effect."""

    kind: str
    targets: tuple[str, ...]
    at: float
    """Injection time in seconds, on the clock of the history."""
    wall_time: str
    """Injection time in UTC, for comparison with the nodes' logs."""
    in_flight: int
    """Number of write requests in flight at injection time."""
    rate_before: float
    """Acknowledged appends per second before the fault."""
    measured_from: float
    """Time from which the outage is measured. After a power cut, this is when the power returns."""
    rate_during: float = 0.0
    """Acknowledged appends per second from the fault until recovery, including the outage."""
    first_ack_ms: float | None = None
    """Time from ``measured_from`` until the first acknowledgement of an append that was sent after it.

    With several shards, this and ``max_gap_ms`` are the values of the worst shard.
    """
    max_gap_ms: float = 0.0
    """Longest interval without an acknowledgement after the fault."""
    max_latency_ms: float = 0.0
    """Highest latency of an acknowledged append."""
    leader_changes: int = 0
    """Number of leader changes that the fault caused."""
    note: str = ""

    @property
    def outage_ms(self) -> float:
        """The longest time in which no append was acknowledged, including outages that began after the injection."""
        return max(self.first_ack_ms or 0.0, self.max_gap_ms)


class Monitor:
    """The counters and the history of one run.

    ``failures`` counts unacknowledged attempts by failure reason.
    """

    def __init__(self, shards: int = 1) -> None:
        self.slots = SlotMap.even(shards)
        self.recorder = Recorder()
        self.acked = 0
        self.in_flight = 0
        self.failures: collections.Counter[str] = collections.Counter()
        self.disconnects: list[tuple[float, str, str]] = []
        """Live reads that were disconnected, as (time, node, reason)."""
        self.injections: list[Injection] = []
        self._started_at = time.monotonic()
        self._window_start = 0.0
        self._last_ack_at = [0.0] * shards
        self._writable_shards: set[int] = set()
        self._acked_before = self._acked_at_fault = 0
        self._max_gap_s = self._max_latency_s = 0.0
        self._current_fault: Injection | None = None
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._writable: asyncio.Future[None] | None = None

    def now(self) -> float:
        """Return the seconds since the start of the run. All timestamps in the history use this clock."""
        return self.recorder.now(time.monotonic() - self._started_at)

    def record_ack(self, op: Op) -> None:
        """Record the acknowledgement of an append."""
        now = self.now()
        shard = self.slots.shard_of(op.path)
        self.acked += 1
        self._max_gap_s = max(self._max_gap_s, now - self._last_ack_at[shard])
        self._max_latency_s = max(self._max_latency_s, now - op.sent)
        self._last_ack_at[shard] = now
        fault = self._current_fault
        if fault is not None and fault.first_ack_ms is None and op.sent >= fault.measured_from:
            self._writable_shards.add(shard)
            if len(self._writable_shards) == self.slots.shard_count:
                fault.first_ack_ms = (now - fault.measured_from) * 1000
                if self._writable is not None and not self._writable.done():
                    self._writable.set_result(None)
        while self._waiters and self._waiters[0][0] <= self.acked:
            _, future = self._waiters.pop(0)
            if not future.done():
                future.set_result(None)

    def record_disconnect(self, node: str, reason: str) -> None:
        """Record that a live read on ``node`` was disconnected."""
        self.disconnects.append((self.now(), node, reason))

    def begin_fault(self, kind: str, targets: Iterable[str]) -> Injection:
        """Record the start of a fault."""
        now = self.now()
        wall_time = datetime.datetime.now(datetime.UTC).isoformat(timespec="milliseconds")
        self._current_fault = Injection(kind, tuple(targets), now, wall_time, self.in_flight, self.rate, now)
        self.injections.append(self._current_fault)
        self._acked_at_fault = self.acked
        self.reset_outage()
        self._writable = asyncio.get_running_loop().create_future()
        return self._current_fault

    def reset_outage(self) -> None:
        """Measure the outage of the current fault from now on."""
        assert self._current_fault is not None
        self._current_fault.measured_from = now = self.now()
        self._last_ack_at = [now] * self.slots.shard_count
        self._writable_shards.clear()
        self._max_gap_s = self._max_latency_s = 0.0

    async def wait_writable(self, timeout_s: float) -> bool:
        """Wait until each shard acknowledges an append that was sent after the fault. Return False on timeout."""
        assert self._writable is not None
        try:
            await asyncio.wait_for(asyncio.shield(self._writable), timeout_s)
        except TimeoutError:
            return False
        return True

    async def wait_for_acks(self, count: int, timeout_s: float = 60.0) -> None:
        """Wait for ``count`` more acknowledgements."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append((self.acked + count, future))
        self._waiters.sort(key=lambda waiter: waiter[0])
        try:
            await asyncio.wait_for(future, timeout_s)
        except TimeoutError:
            raise AssertionError(f"fewer than {count} appends were acknowledged within {timeout_s:g} s") from None

    def end_fault(self) -> None:
        """Finish measuring the current fault."""
        now = self.now()
        if self._current_fault is not None:
            # Include an outage that is still in progress.
            self._current_fault.max_gap_ms = max(self._max_gap_s, now - min(self._last_ack_at)) * 1000
            self._current_fault.max_latency_ms = self._max_latency_s * 1000
            self._current_fault.rate_during = (self.acked - self._acked_at_fault) / (now - self._current_fault.at)
            self._current_fault = None

    @property
    def rate(self) -> float:
        """Acknowledged appends per second since the last call of ``reset_rate``."""
        return (self.acked - self._acked_before) / max(1e-6, self.now() - self._window_start)

    def reset_rate(self) -> None:
        """Start a new window for ``rate``."""
        self._window_start = self.now()
        self._acked_before = self.acked
