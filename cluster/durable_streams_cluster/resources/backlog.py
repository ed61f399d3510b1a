"""The admitted writes of clients that wait until the Raft log, or the link to a shard, has space for them."""

import heapq
from collections import OrderedDict
from collections.abc import Callable, Hashable
from itertools import count
from typing import NamedTuple

from durable_streams_cluster.api.future import ABANDONED, WriteFuture, is_abandoned
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.common.work_queue import size_class
from durable_streams_cluster.resources.load_shedding import MAX_WAIT_MS, LoadShedder, is_sheddable
from durable_streams_cluster.streams.commands import WriteCommand, ordered_paths

_OVERLOADED = "writes are arriving faster than they can be committed; nothing was stored"


class WaitingWrite(NamedTuple):
    """A write in a backlog. ``size`` is its admitted size in bytes, and ``since_ms`` its monotonic arrival time."""

    command: WriteCommand
    future: WriteFuture
    size: int
    principal: str | None
    since_ms: int

    @property
    def flow(self) -> Hashable:
        """The key of the writes that share one turn."""
        return self.principal, size_class(self.size)


class _WriteTurn(NamedTuple):
    finish_time: int
    """The virtual time, in bytes, at which the write is due."""
    arrival: int


class WriteBacklog:
    """A fair queue of writes, which keeps the order of the writes to each stream.

    The writes of one principal in one size class form a *flow*, and all flows advance by the same number of bytes. A
    token stream therefore waits neither for the backlog of an upload nor for that of another tenant.

    Attributes:
        writes: The waiting writes by arrival number, oldest first.
    """

    def __init__(
        self,
        *,
        has_space: Callable[[WaitingWrite], bool],
        release: Callable[[WaitingWrite], None],
        fail: Callable[[WaitingWrite, Exception], None],
    ) -> None:
        """Create an empty backlog.

        Args:
            has_space: Returns whether the next stage can take a write now.
            release: Passes a write to the next stage.
            fail: Delivers the error of a write that will not be passed on.
        """
        self.writes: OrderedDict[int, WaitingWrite] = OrderedDict()
        self._has_space = has_space
        self._release = release
        self._fail = fail
        self._shedder = LoadShedder()
        self._arrivals = count()
        self._turns: list[_WriteTurn] = []
        """A heap."""
        self._last_turns: dict[Hashable, _WriteTurn] = {}
        """The turn of the newest waiting write of each flow and of each path."""
        self._virtual_time = 0

    def measure(self, now_ms: int) -> Usage:
        """Return the age of the oldest write and the age at which a write is late, in seconds."""
        return Usage(self._oldest_wait_ms(now_ms) / 1000, MAX_WAIT_MS / 1000)

    def add(self, write: WaitingWrite) -> None:
        """Queue a write."""
        self._enqueue(write, _WriteTurn(self._next_finish_time(write), next(self._arrivals)))

    def advance(self, now_ms: int) -> None:
        """Release as many writes as the next stage has space for, and shed load if the backlog is standing."""
        if self.release_writes(now_ms) and self._shedder.should_shed(now_ms, self._oldest_wait_ms(now_ms)):
            self.fail_if(
                lambda write: is_sheddable(write.command, now_ms - write.since_ms),
                lambda: Overloaded(Limit.WRITE_QUEUE, _OVERLOADED),
            )

    def release_writes(self, now_ms: int) -> bool:
        """Like ``advance``, but shed no load. Return whether any write has left the backlog."""
        has_advanced = False
        while self._turns and self._has_space(self.writes[self._turns[0].arrival]):
            has_advanced = True
            write = self._pop()
            if is_abandoned(write.future.client, now_ms - write.since_ms):
                self._fail(write, Unavailable(ABANDONED))
            else:
                self._release(write)
        if not self.writes:
            self._shedder.reset()
        return has_advanced

    def expire(self, before_ms: int, message: str, *, now_ms: int) -> None:
        """Drop the abandoned writes, and fail those that arrived before ``before_ms`` with ``Unavailable(message)``."""
        self.fail_if(
            lambda write: is_abandoned(write.future.client, now_ms - write.since_ms), lambda: Unavailable(ABANDONED)
        )
        self.fail_if(lambda write: write.since_ms < before_ms, lambda: Unavailable(message))

    def fail_if(self, predicate: Callable[[WaitingWrite], bool], make_error: Callable[[], Exception]) -> None:
        """Remove and fail the writes that match ``predicate``. This visits every write, so do not call it per write."""
        failed = [self.writes.pop(arrival) for arrival, write in list(self.writes.items()) if predicate(write)]
        if not failed:
            return
        # Queue the others again, so that no flow is charged for the removed writes. No turn may become later, or a
        # large write would start its wait again at each removal.
        old_turns = {turn.arrival: turn for turn in self._turns}
        remaining = list(self.writes.items())
        self.writes.clear()
        self._turns.clear()
        self._last_turns.clear()
        for arrival, write in remaining:
            new_turn = _WriteTurn(self._next_finish_time(write), arrival)
            self._enqueue(write, min(new_turn, old_turns[arrival]))
        if not remaining:
            self._shedder.reset()
        for write in failed:
            self._fail(write, make_error())

    def _next_finish_time(self, write: WaitingWrite) -> int:
        last_of_flow = self._last_turns.get(write.flow)
        start_time = self._virtual_time if last_of_flow is None else last_of_flow.finish_time
        return start_time + write.size

    def _enqueue(self, write: WaitingWrite, turn: _WriteTurn) -> None:
        arrival = turn.arrival
        self._last_turns[write.flow] = turn
        paths = ordered_paths(write.command)
        for path in paths:
            last_of_path = self._last_turns.get(path)
            if last_of_path is not None and last_of_path > turn:
                turn = _WriteTurn(last_of_path.finish_time, arrival)
        for path in paths:
            self._last_turns[path] = turn
        self.writes[arrival] = write
        heapq.heappush(self._turns, turn)

    def _pop(self) -> WaitingWrite:
        turn = heapq.heappop(self._turns)
        write = self.writes.pop(turn.arrival)
        self._virtual_time = max(self._virtual_time, turn.finish_time - write.size)
        for key in (write.flow, *ordered_paths(write.command)):
            last_turn = self._last_turns.get(key)
            if last_turn is not None and last_turn.arrival == turn.arrival:
                del self._last_turns[key]
        return write

    def _oldest_wait_ms(self, now_ms: int) -> int:
        oldest = next(iter(self.writes.values()), None)
        return 0 if oldest is None else now_ms - oldest.since_ms
