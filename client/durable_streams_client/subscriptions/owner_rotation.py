"""The order in which a worker claims subscriptions, so that an owner gains nothing from having many."""

import contextlib
import math
from collections.abc import Collection

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session

LISTING_TIMEOUT_S = 2.0
LISTING_PAUSE_FACTOR = 4
"""The pause after a listing, as a multiple of its duration. It bounds the share of time that listings take."""


class OwnerRotation:
    """Round-robin scheduler of the owners of subscriptions.

    The owners come from the server's listing, because a client that may append to a wake stream can forge events.
    Subscriptions whose owner is unknown share one turn.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._owners: dict[str, str | None] = {}
        """The owner of each subscription in the latest listing."""
        self._served_at_s: dict[str | None, float] = {}
        """The loop time of each owner's latest turn."""
        self._list_at_s = 0.0

    async def look_up(self, names: Collection[str]) -> None:
        """List the subscriptions if one of ``names`` is unknown, unless the previous listing is too recent."""
        started_s = loop_time()
        if started_s < self._list_at_s or all(name in self._owners for name in names):
            return
        timeout_s = min(LISTING_TIMEOUT_S, self._session.timeout())
        with contextlib.suppress(DurableStreamError):  # Other servers cannot list subscriptions. The work continues.
            listing = await self._session.transport.subscriptions.list_all(timeout_s)
            self._owners = {info.id: info.owner for info in listing}
            owners = set(self._owners.values())
            self._served_at_s = {owner: at_s for owner, at_s in self._served_at_s.items() if owner in owners}
        self._list_at_s = loop_time() + LISTING_PAUSE_FACTOR * (loop_time() - started_s)

    def choose(self, names: Collection[str]) -> str:
        """Return the first subscription of the owner whose latest turn is the oldest."""
        return min(names, key=lambda name: self._served_at_s.get(self._owners.get(name), -math.inf))

    def record_turn(self, name: str) -> None:
        """Move the owner of a subscription to the end of the rotation."""
        self._served_at_s[self._owners.get(name)] = loop_time()
