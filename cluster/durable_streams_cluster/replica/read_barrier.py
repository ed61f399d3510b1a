"""Read barriers for linearizable reads, based on the Raft read index (thesis 6.4).

Any node can serve a read. It requests a read index from the leader (``RaftCore.read_index``) and waits until it has
applied that index. Its state then includes every write that was acknowledged before the read began. All reads that
arrive between two steps share one request, unless they name too many streams.
"""

import msgspec

from durable_streams_cluster.common.ids import Index

MAX_PATHS_PER_REQUEST = 256
"""Maximum number of stream paths in one request. It bounds the size of the message and the leader's work on it."""


class ReadBarrier[R](msgspec.Struct):
    """A read that waits at the barrier. The caller's ``token`` is returned when the read may proceed."""

    token: R
    since_ms: int
    path: str | None = None
    """The stream that is read, if it has a deadline."""
    renews: bool = False
    """Whether the read restarts that stream's sliding TTL."""


class ReadBarrierQueue[R]:
    """The waiting reads, in three stages: unsent, awaiting a read index, and awaiting the apply of that index."""

    def __init__(self, run_id: int) -> None:
        """Create an empty queue. Request IDs derive from ``run_id``, so responses to an earlier run are ignored."""
        self._unsent: list[ReadBarrier[R]] = []
        self._requested: dict[int, list[ReadBarrier[R]]] = {}
        self._awaiting_apply: list[tuple[Index, list[ReadBarrier[R]]]] = []
        self._last_request_id = run_id % (1 << 31) << 32

    def __len__(self) -> int:
        return (
            len(self._unsent)
            + sum(map(len, self._requested.values()))
            + sum(len(group) for _, group in self._awaiting_apply)
        )

    @property
    def oldest_request_id(self) -> int:
        """The ID of the oldest unanswered request; 0 if there is none."""
        return next(iter(self._requested), 0)

    def add(self, barrier: ReadBarrier[R]) -> None:
        """Queue a read."""
        self._unsent.append(barrier)

    def start_requests(self) -> list[tuple[int, list[ReadBarrier[R]]]]:
        """Start as few requests as possible for all unsent reads. Return the ID and the reads of each."""
        if not self._unsent:
            return []
        groups: list[list[ReadBarrier[R]]] = [[]]
        paths: set[tuple[str, bool]] = set()
        for barrier in self._unsent:
            if len(paths) == MAX_PATHS_PER_REQUEST:
                groups.append([])
                paths.clear()
            groups[-1].append(barrier)
            if barrier.path is not None:
                paths.add((barrier.path, barrier.renews))
        requests = list(enumerate(groups, self._last_request_id + 1))
        self._last_request_id += len(requests)
        self._requested.update(requests)
        self._unsent = []
        return requests

    def on_response(self, request_id: int, index: Index | None) -> None:
        """Record the read index for a request, or requeue its reads if a non-leader responded with None."""
        requested = self._requested.pop(request_id, None)
        if requested is None:
            return
        if index is None:
            self._unsent = requested + self._unsent
        else:
            self._awaiting_apply.append((index, requested))

    def requeue_all(self) -> None:
        """Requeue the reads of all unanswered requests, after a leader change or possible message loss."""
        requeued = [barrier for requested in self._requested.values() for barrier in requested]
        self._requested.clear()
        self._unsent = requeued + self._unsent

    def take_ready(self, index: Index) -> list[R]:
        """Remove the reads that may proceed now that ``index`` is visible to readers, and return their tokens."""
        if not self._awaiting_apply:
            return []
        tokens = [
            barrier.token
            for read_index, barriers in self._awaiting_apply
            if read_index <= index
            for barrier in barriers
        ]
        self._awaiting_apply = [
            (read_index, barriers) for read_index, barriers in self._awaiting_apply if read_index > index
        ]
        return tokens

    def abandon(self, before_ms: int) -> list[R]:
        """Remove the reads that have waited since before ``before_ms``, and return their tokens."""
        abandoned: list[R] = []
        for barriers in (self._unsent, *self._requested.values(), *(group for _, group in self._awaiting_apply)):
            abandoned += [barrier.token for barrier in barriers if barrier.since_ms < before_ms]
            barriers[:] = [barrier for barrier in barriers if barrier.since_ms >= before_ms]
        # Drop empty groups, because every step scans this list.
        self._awaiting_apply = [group for group in self._awaiting_apply if group[1]]
        return abandoned
