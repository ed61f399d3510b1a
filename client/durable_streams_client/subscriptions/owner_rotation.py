"""The order in which a worker serves subscriptions, so that an owner gains nothing from having many."""

import contextlib
import itertools
from collections.abc import Collection, Iterable

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session

LISTING_TIMEOUT_S = 2.0
LISTING_PAUSE_FACTOR = 4
"""The pause after a listing, as a multiple of its duration. It bounds the share of time that listings take."""


class OwnerRotation:
    """Round-robin scheduler of the owners of subscriptions, and of each owner's subscriptions.

    The owners come from the server's listing, because a client that may append to a wake stream can forge events.
    Subscriptions whose owner is unknown share one turn.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._owners: dict[str, str | None] = {}
        """The owner of each subscription in the latest listing."""
        self._turn_numbers = itertools.count(1)
        self._turns_by_owner: dict[str | None, int] = {}
        self._turns_by_name: dict[str, int] = {}
        """The number of the latest turn of each owner, and of each subscription."""
        self._list_at_s = 0.0

    async def look_up(self, names: Collection[str]) -> None:
        """List the subscriptions if one of ``names`` is unknown, unless the previous listing is too recent."""
        started_s = loop_time()
        if started_s < self._list_at_s or all(name in self._owners for name in names):
            return
        timeout_s = min(LISTING_TIMEOUT_S, self._session.timeout())
        with contextlib.suppress(DurableStreamError):  # Other servers cannot list subscriptions. The work continues.
            listing = await self._session.transport.subscriptions.list_all(timeout_s, is_brief=True)
            self._owners = {info.id: info.owner for info in listing}
            owners = set(self._owners.values())
            self._turns_by_owner = {owner: turn for owner, turn in self._turns_by_owner.items() if owner in owners}
            self._turns_by_name = {name: turn for name, turn in self._turns_by_name.items() if name in self._owners}
        self._list_at_s = loop_time() + LISTING_PAUSE_FACTOR * (loop_time() - started_s)

    def choose(self, names: Iterable[str]) -> str | None:
        """Return the subscription whose owner was served longest ago, and among those, the one served longest ago."""
        return min(names, key=self._rank, default=None)

    def record_turn(self, name: str) -> None:
        """Move a subscription and its owner to the end of the rotation."""
        turn = next(self._turn_numbers)
        self._turns_by_owner[self._owners.get(name)] = turn
        self._turns_by_name[name] = turn

    def _rank(self, name: str) -> tuple[int, int]:
        return self._turns_by_owner.get(self._owners.get(name), 0), self._turns_by_name.get(name, 0)
