"""Read barriers for linearizable reads, based on the Raft read index (thesis 6.4).

Any node can serve a read. It requests a read index from the leader (``RaftCore.read_index``) and waits until it has
applied that index. Its state then includes every write that was acknowledged before the read began. All reads that
arrive between two steps share one request.
"""

from typing import Generic, TypeVar

import msgspec

from durable_streams_cluster.common.ids import Index

R = TypeVar("R")
"""The caller's token for a read, returned when the read may proceed."""


class Barrier(msgspec.Struct, Generic[R]):
    """A read that waits at the barrier."""

    token: R
    since_ms: int
    path: str | None = None
    """The stream that is read, if it has a deadline."""
    renews: bool = False
    """Whether the read restarts that stream's sliding TTL."""


class Barriers(Generic[R]):
    """The waiting reads, in three stages: unsent, awaiting a read index, and awaiting the apply of that index."""

    def __init__(self, life: int) -> None:
        """Create an empty queue. Request IDs derive from ``run_id``, so responses to an earlier run are ignored."""
        self._fresh: list[Barrier[R]] = []
        self._asked: dict[int, list[Barrier[R]]] = {}
        self._reached: list[tuple[Index, list[Barrier[R]]]] = []
        self._number = life % (1 << 31) << 32

    def __len__(self) -> int:
        return len(self._fresh) + sum(map(len, self._asked.values())) + sum(len(each) for _, each in self._reached)

    @property
    def oldest(self) -> int:
        """The ID of the oldest unanswered request; 0 if there is none."""
        return next(iter(self._asked), 0)

    def add(self, barrier: Barrier[R]) -> None:
        """Queue a read."""
        self._fresh.append(barrier)

    def ask(self) -> tuple[int, list[Barrier[R]]] | None:
        """Start one request for all unsent reads. Return its ID and the reads, or None if there are none."""
        if not self._fresh:
            return None
        self._number += 1
        self._asked[self._number] = self._fresh
        self._fresh = []
        return self._number, self._asked[self._number]

    def answered(self, number: int, index: Index | None) -> None:
        """Record the read index for a request, or requeue its reads if a non-leader responded with None."""
        asked = self._asked.pop(number, None)
        if asked is None:
            return
        if index is None:
            self._fresh = asked + self._fresh
        else:
            self._reached.append((index, asked))

    def ask_again(self) -> None:
        """Requeue the reads of all unanswered requests, after a leader change or possible message loss."""
        again = [barrier for asked in self._asked.values() for barrier in asked]
        self._asked.clear()
        self._fresh = again + self._fresh

    def take_ready(self, index: Index) -> list[R]:
        """Remove the reads that may proceed now that ``index`` is visible to readers, and return their tokens."""
        if not self._reached:
            return []
        done = [barrier.token for reached, barriers in self._reached if reached <= index for barrier in barriers]
        self._reached = [(reached, barriers) for reached, barriers in self._reached if reached > index]
        return done

    def give_up(self, before_ms: int) -> list[R]:
        """Remove the reads that have waited since before ``before_ms``, and return their tokens."""
        given_up: list[R] = []
        for barriers in (self._fresh, *self._asked.values(), *(each for _, each in self._reached)):
            given_up += [barrier.token for barrier in barriers if barrier.since_ms < before_ms]
            barriers[:] = [barrier for barrier in barriers if barrier.since_ms >= before_ms]
        self._reached = [each for each in self._reached if each[1]]  # Drop empty groups: every step scans this list.
        return given_up
