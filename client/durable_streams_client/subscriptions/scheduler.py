"""The division of a claim's time among its streams, so that no stream delays the others."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from durable_streams_client.subscriptions.attempts import RetryPolicy, StreamAttempts, WorkItem
from durable_streams_client.subscriptions.lease_keeper import SubscriptionLeaseKeeper
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session

TURN_S = 0.25
"""The time after which a stream starts no further message while other streams wait."""
MIN_REVIEW_INTERVAL_S = 0.5
MAX_REVIEW_INTERVAL_S = 2.0
"""The bounds of the interval at which a claim looks for new work. It doubles while no turn starts or ends."""
MAX_KEPT_APPENDS = 4
"""The number of waiting streams that keep their current append in memory."""

Review = Callable[["StreamScheduler", set[str]], Awaitable[None]]
"""A function that may call ``reload`` or ``stop``. It receives the paths of the streams that are being processed."""


class StreamScheduler:
    """Round-robin scheduler of the streams of one claim. Those whose message has lost its worker go first."""

    def __init__(
        self, session: Session, subscription: str, lease: SubscriptionLeaseKeeper, policy: RetryPolicy
    ) -> None:
        self._session = session
        self.subscription = subscription
        self.lease = lease
        self.policy = policy
        self._reviewed_at_s = loop_time()
        self._review_interval_s = MIN_REVIEW_INTERVAL_S
        self._is_stopped = False
        self._waiting = _order(StreamAttempts(session, lease, path, policy) for path in list(lease.remaining))
        self._paused: deque[StreamAttempts] = deque()
        self._turn: tuple[StreamAttempts, float] | None = None
        """The stream that ``start_next`` is serving, and the loop time at which its turn ends."""

    @property
    def next_stream(self) -> StreamAttempts | None:
        """The stream that gets the next turn, or None if there is none."""
        return self._waiting[0] if self._waiting and not self._is_stopped else None

    @property
    def has_lost_message(self) -> bool:
        """Whether the next turn repeats a message whose worker was lost."""
        return self.next_stream is not None and self.next_stream.was_lost

    @property
    def review_at_s(self) -> float | None:
        """The loop time at which the next review is due, or None if there will be none."""
        return None if self._is_stopped else self._reviewed_at_s + self._review_interval_s

    @property
    def is_review_due(self) -> bool:
        """Whether it is time to call ``review``."""
        return self.review_at_s is not None and loop_time() >= self.review_at_s

    def stop(self) -> None:
        """Start no further turns, and leave the remaining work to the next claim."""
        self._is_stopped = True

    def reload(self, busy: set[str]) -> None:
        """Replace the waiting streams with those of the refreshed lease, except the ones that were busy."""
        kept = {stream.path: stream for stream in self._waiting if stream.path in busy or stream.is_current}
        self._waiting = _order(
            kept.get(path) or StreamAttempts(self._session, self.lease, path, self.policy)
            for path in list(self.lease.remaining)
            if path in kept or path not in busy
        )

    async def review(self, review: Review, busy: set[str]) -> None:
        """Look for new work. No turn may start meanwhile."""
        self._review_interval_s = min(2 * self._review_interval_s, MAX_REVIEW_INTERVAL_S)
        await review(self, busy)
        self._reviewed_at_s = loop_time()

    def take_turn(self) -> StreamAttempts:
        """Remove the next stream from the queue."""
        self._review_interval_s = MIN_REVIEW_INTERVAL_S
        stream = self._waiting.popleft()
        if stream in self._paused:
            self._paused.remove(stream)
        return stream

    def end_turn(self, stream: StreamAttempts) -> None:
        """Queue a stream again if it has more work."""
        self._review_interval_s = MIN_REVIEW_INTERVAL_S
        if stream.path not in self.lease.remaining:
            return
        self._waiting.append(stream)
        if stream not in self._paused:
            self._paused.append(stream)
        if len(self._paused) > MAX_KEPT_APPENDS:
            self._paused.popleft().drop_append()

    async def start_next(self, review: Review) -> tuple[StreamAttempts, WorkItem] | None:
        """Start one attempt, which the caller must end before the next call. Return None if the claim is done."""
        while True:
            if self._turn is None:
                if self._waiting and self.is_review_due:
                    await self.review(review, set())
                if self.next_stream is None:
                    return None
                self._turn = self.take_turn(), loop_time() + TURN_S
            stream, ends_s = self._turn
            if stream.path not in self.lease.remaining or loop_time() >= ends_s:
                self.end_iteration()
            elif work := await stream.start():
                return stream, work

    def end_iteration(self) -> None:
        """End the turn that ``start_next`` is serving, if any."""
        if self._turn is not None:
            self.end_turn(self._turn[0])
            self._turn = None


def _order(streams: Iterable[StreamAttempts]) -> deque[StreamAttempts]:
    return deque(sorted(streams, key=lambda stream: (not stream.must_run_alone, not stream.was_lost)))
