"""The allocation of a worker's slots to the subscriptions that have work. A slot runs one turn at a time.

Each free slot goes to a held or an unclaimed subscription, by the first rule that applies:

1. A message that must run alone stops all starts. It runs once nothing else does.
2. A claim goes first if its next message has lost its worker, or if the slot was reserved for it.
3. Otherwise the owner that was served longest ago wins, and then its subscription that was served longest ago.

A claim is released when nothing of it runs. A *backlog*, which is a claim whose streams still wait after it has got a
slot, would never get there, and would keep its work from idle workers. So only the newest backlog competes for slots,
and the others drain. If a worker claims one of them again, it is then the newest, so the backlogs take turns.

A long turn could keep a backlog from draining for hours, during which its other streams would wait. Such a backlog
competes in place of the newest. ``client/js/server`` has the same rules.
"""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import chain

from durable_streams_client.subscriptions.owner_rotation import OwnerRotation
from durable_streams_client.subscriptions.scheduler import Review, StreamScheduler
from durable_streams_client.subscriptions.turns import Handler, TurnRunner

LONG_TURN_ROUNDS = 4
"""A turn is long once the worker has started this many further turns for each of its slots."""


class SlotAllocator:
    """The slots of one worker."""

    def __init__(
        self,
        concurrency: int,
        rotation: OwnerRotation,
        list_unclaimed: Callable[[], Iterable[str]] = tuple,
        start_claim: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Initialize the slots. After ``start_claim``, a slot is reserved until ``admit`` or ``cancel_reservation``."""
        if concurrency < 1:
            raise ValueError(f"concurrency must be positive, got {concurrency}")
        self._concurrency = concurrency
        self._rotation = rotation
        self._list_unclaimed = list_unclaimed
        self._start_claim = start_claim
        self._runners: list[TurnRunner] = []
        self._backlogs: list[TurnRunner] = []
        """Oldest first."""
        self._reserved: set[str] = set()
        self._turn_count = 0

    @property
    def used_count(self) -> int:
        """The number of slots that run a turn or are reserved."""
        return len(self._reserved) + sum(len(runner.turns) for runner in self._runners)

    @asynccontextmanager
    async def admit(self, scheduler: StreamScheduler, handler: Handler, review: Review) -> AsyncIterator[TurnRunner]:
        """Let a claim compete for slots during the block. Leaving the block cancels its turns."""
        runner = TurnRunner(scheduler, handler, review, self.allocate)
        self._reserved.discard(scheduler.subscription)
        self._runners.append(runner)
        try:
            yield runner
        finally:
            await runner.aclose()
            self._runners.remove(runner)
            if runner in self._backlogs:
                self._backlogs.remove(runner)

    def cancel_reservation(self, subscription: str) -> None:
        """Free the slot that is reserved for a subscription, if any."""
        self._reserved.discard(subscription)
        self.allocate()

    def allocate(self) -> None:
        """Give away the free slots."""
        while self.used_count < self._concurrency:
            match self._choose():
                case TurnRunner() as runner:
                    self._start_turn(runner)
                case str(subscription):
                    self._rotation.record_turn(subscription)
                    self._reserved.add(subscription)
                    self._start_claim(subscription)
                case None:
                    return

    def _start_turn(self, runner: TurnRunner) -> None:
        self._rotation.record_turn(runner.scheduler.subscription)
        runner.start_turn(self._turn_count)
        self._turn_count += 1
        is_backlog = runner.scheduler.next_stream is not None
        if is_backlog and runner not in self._backlogs:
            self._backlogs.append(runner)
        elif not is_backlog and runner in self._backlogs:
            self._backlogs.remove(runner)

    def _choose(self) -> TurnRunner | str | None:
        """Return the claim or the unclaimed subscription that gets the next slot."""
        if any(turn.is_alone for runner in self._runners for turn in runner.turns.values()):
            return None
        if isolating := [runner for runner in self._runners if runner.needs_isolation]:
            if self.used_count:
                return None
            return next((runner for runner in isolating if runner.can_start), None)
        ready = [runner for runner in self._runners if runner.can_start]
        for runner in ready:
            if not runner.has_started or runner.scheduler.has_lost_message:
                return runner
        draining = self._find_draining()
        held = {runner.scheduler.subscription: runner for runner in ready if runner not in draining}
        winner = self._rotation.choose(chain(self._list_unclaimed(), held))
        return None if winner is None else held.get(winner, winner)

    def _find_draining(self) -> set[TurnRunner]:
        backlogs = [runner for runner in self._backlogs if runner.can_start]
        kept = [runner for runner in backlogs if self._has_long_turn(runner)] or backlogs[-1:]
        return set(backlogs).difference(kept)

    def _has_long_turn(self, runner: TurnRunner) -> bool:
        oldest = next(iter(runner.turns.values()), None)
        return oldest is not None and self._turn_count - oldest.number > LONG_TURN_ROUNDS * self._concurrency
