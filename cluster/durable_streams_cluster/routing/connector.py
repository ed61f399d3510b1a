"""The choice of the member through which a client reaches a shard: the leader if possible, otherwise a follower.

Attempts run concurrently, starting one tick apart, so that an unreachable member does not delay the others. A link
replaces the current one only if it is better, so a leader that the client cannot reach costs no availability.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Sequence
from enum import IntEnum

from durable_streams_cluster.routing.channel import Dialer
from durable_streams_cluster.routing.client_link import ClientLink, LinkObserver

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 2.5
"""Time from dialing until the member's first status must have arrived."""
MIN_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0
"""Bounds of the exponential backoff between the attempts on one address."""
MAX_LEADER_BACKOFF_S = 30.0
"""Replaces ``MAX_BACKOFF_S`` while a follower serves the client. The leader's address may be unreachable by design."""


class _Rank(IntEnum):
    """The quality of a link."""

    UNUSABLE = 0
    SUSPECT = 1
    FOLLOWER = 2
    LEADER = 3


def _rank(link: ClientLink | None) -> _Rank:
    if link is None or link.status is None or not link.is_usable:
        return _Rank.UNUSABLE
    if link.is_suspect:
        return _Rank.SUSPECT
    return _Rank.LEADER if link.status.is_leader else _Rank.FOLLOWER


class Connector:
    """The selector of the link to a shard. It dials members until it has a link to the leader.

    Attributes:
        link: The best link so far. It may be unusable or closed. The observer must close the links that it replaces.
        last_error: The most recent reason why a member could not be used, for error messages.
    """

    def __init__(
        self, shard: int, name: str, members: Callable[[], Sequence[str]], dial: Dialer, observer: LinkObserver
    ) -> None:
        self._shard = shard
        self._name = name
        self._members = members
        self._dial = dial
        self._observer = observer
        self.link: ClientLink | None = None
        self.last_error = "no member has responded"
        self._hint = ""
        """The address of the leader, according to the latest status that named one."""
        self._attempts: dict[str, asyncio.Task[None]] = {}
        self._history: dict[str, tuple[float, float]] = {}
        """For each address, the time at which the last attempt ended and the backoff after it."""
        self._is_closed = False

    def improve(self) -> None:
        """Start an attempt if a better link may exist and a backoff has passed. Call it on every tick and change."""
        link = self.link
        rank = _rank(self.link)
        now_s = asyncio.get_running_loop().time()
        if link is not None and rank >= _Rank.FOLLOWER:
            self._note_hint(link)
            self._history[link.address] = now_s, MIN_BACKOFF_S
        if rank is _Rank.LEADER or self._is_closed:
            return
        max_backoff_s = MAX_LEADER_BACKOFF_S if rank is _Rank.FOLLOWER else MAX_BACKOFF_S
        candidates = [self._hint] if self._hint else []
        # If the leader's advertised address has failed, one of the configured addresses may still reach the leader.
        if rank is not _Rank.FOLLOWER or not candidates or self._hint in self._history:
            candidates += self._members()
        due: dict[str, float] = {}
        for address in candidates:
            ended_s, backoff_s = self._history.get(address, (-math.inf, 0.0))
            if address not in self._attempts and now_s >= ended_s + min(backoff_s, max_backoff_s):
                due[address] = ended_s
        if due:
            address = min(due, key=due.__getitem__)
            self._attempts[address] = asyncio.create_task(self._attempt(address))

    async def aclose(self) -> None:
        """Cancel the attempts. The caller closes ``link``."""
        self._is_closed = True
        attempts = tuple(self._attempts.values())
        for attempt in attempts:
            attempt.cancel()
        await asyncio.gather(*attempts, return_exceptions=True)

    def _note_hint(self, link: ClientLink) -> None:
        assert link.status is not None
        hint = link.address if link.status.is_leader else link.status.leader
        if hint != self._hint:
            self._hint = hint
            # Try a new leader at once. Forget former members, whose addresses would otherwise accumulate.
            members = set(self._members()) - {hint}
            self._history = {address: entry for address, entry in self._history.items() if address in members}

    async def _attempt(self, address: str) -> None:
        link = None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                link = ClientLink(await self._dial(address), address, self._shard, self._name, self._observer)
                await link.start()
            if not link.is_usable:
                problem = "is shutting down" if link.is_draining else "has no leader or is not ready"
                self.last_error = f"{address}: {link.close_reason or problem}"
            elif self._is_better(link):
                log.debug("connected to shard", extra={"fields": {"shard": self._shard, "address": address}})
                self.link = link
        except OSError as error:
            self.last_error = f"{address}: {str(error) or f'no response within {CONNECT_TIMEOUT_S:g} s'}"
        except Exception as error:  # Later attempts must still run.
            log.exception("failed to dial a shard", extra={"fields": {"shard": self._shard, "address": address}})
            self.last_error = f"{address}: {error}"
        finally:
            del self._attempts[address]
            backoff_s = min(2 * self._history.get(address, (0.0, MIN_BACKOFF_S))[1], MAX_LEADER_BACKOFF_S)
            self._history[address] = asyncio.get_running_loop().time(), backoff_s
            if link is not None and link is not self.link:
                link.close("another member is preferred")
        if link is not None and link is self.link:
            self._observer.on_link_changed(link)
        else:
            self.improve()

    def _is_better(self, link: ClientLink) -> bool:
        current = self.link
        assert link.status is not None
        # A leader that is silent but has not been replaced is only busy. Leaving it would add to its load.
        if current is not None and _rank(current) is _Rank.SUSPECT and link.status.leader == current.address:
            return link.status.is_leader
        return _rank(link) > _rank(current)
