"""So many at a time, in all and of each kind. Who waits for a place holds none, and so holds up nobody but his like.

Counter-example for locks one inside the other: who has the last places at a host, and waits until an owner may do more,
keeps all other owners from that host.
"""

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple


class Share(NamedTuple):
    """One of a kind is wanted."""

    kind: str
    name: str
    most: int
    """Of this kind and name at a time."""


class Places:
    """Those that want the same shares come in their order; of all others each has a turn."""

    def __init__(self, most: int) -> None:
        """``most``: in all."""
        self._most = most
        self._all = 0
        self._taken: Counter[Share] = Counter()
        self._waiting: dict[tuple[Share, ...], deque[asyncio.Future[None]]] = {}

    @asynccontextmanager
    async def take(self, *shares: Share) -> AsyncIterator[None]:
        """Have a place, and one of each of ``shares``, all at once."""
        if shares in self._waiting or not self._has_room(shares):
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.setdefault(shares, deque()).append(turn)
            try:
                await turn
            except asyncio.CancelledError:
                if not turn.cancelled():  # The place came just then.
                    self._give_back(shares)
                raise
        else:
            self._give(shares)
        try:
            yield
        finally:
            self._give_back(shares)

    def _has_room(self, shares: tuple[Share, ...]) -> bool:
        return self._all < self._most and all(self._taken[each] < each.most for each in shares)

    def _give(self, shares: tuple[Share, ...]) -> None:
        self._all += 1
        self._taken.update(shares)

    def _give_back(self, shares: tuple[Share, ...]) -> None:
        self._all -= 1
        for each in shares:
            self._taken[each] -= 1
            if not self._taken[each]:
                del self._taken[each]
        while self._all < self._most and (next_in := next(filter(self._has_room, self._waiting), None)) is not None:
            self._let_in(next_in)

    def _let_in(self, shares: tuple[Share, ...]) -> None:
        """The first of these; the others come behind everybody else."""
        waiting = self._waiting.pop(shares)
        while waiting:
            turn = waiting.popleft()
            if not turn.done():  # Else he was called off.
                self._give(shares)
                turn.set_result(None)
                break
        if waiting:
            self._waiting[shares] = waiting
