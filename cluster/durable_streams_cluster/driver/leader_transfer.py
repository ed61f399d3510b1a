"""Letting another node lead: before this one ends, or because somebody asked for it.

A leader whose disk runs full lets another one lead that has plenty of room, before it has to refuse anything.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from durable_streams_cluster.api.future import finish
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import LeaderChanged, Room
from durable_streams_cluster.replica.group import Group

log = logging.getLogger(__name__)

ATTEMPTS = 3
ATTEMPT_S = 1.0
"""How often it is tried, and for how long each time."""


class HandOver:
    """Of one group."""

    def __init__(self, group: Group, go_on: Callable[[], None], may_go_on: Callable[[], bool]) -> None:
        """``go_on`` lets the group take a turn; ``may_go_on``: whether this node has not failed."""
        self._group = group
        self._go_on = go_on
        self._may_go_on = may_go_on
        self._done: asyncio.Future[None] | None = None

    async def run(self, to: NodeId | None = None) -> bool:
        """Let ``to`` lead, or the voter that has most; reads and writes go on. In bounded time.

        Returns:
            Whether this node does not lead any more.

        """
        for _ in range(ATTEMPTS):
            if not self._group.leads or not self._may_go_on():
                return not self._group.leads
            target = to or self._group.successor()
            if target is None or not self._group.transfer_to(target):
                return False
            log.info("group %d: handing over to %s", self._group.id, target)
            self._done = asyncio.get_running_loop().create_future()
            self._go_on()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._done, ATTEMPT_S)
        return not self._group.leads

    def watch(self, event: object) -> None:
        """Something happened."""
        if isinstance(event, LeaderChanged) and event.leader not in (None, self._group.place.node):
            self.another_leads()

    def another_leads(self) -> None:
        """Or the one that was to lead cannot be reached: there is nothing to wait for."""
        if self._done is not None:
            finish(self._done)


LOOKS = 3
"""So many times in a row, a second apart, there is not plenty: others on the same disk know it by then, too. Once is
enough when it refuses already: who has plenty then has another disk."""
PAUSE_MS = 60_000
"""Between two times that this node makes way. And who made way has plenty only with an eighth of the reserve more."""


class MakingWay:
    """Of one group."""

    def __init__(self, group: Group, hand_over: HandOver, clock: Clock) -> None:
        self._group = group
        self._hand_over = hand_over
        self._clock = clock
        self._looks = 0
        self._not_before_ms = 0
        self._under_way: asyncio.Task[bool] | None = None
        self._lacking = self._full = False

    def look(self) -> None:
        """Once a second: make way if that is better, and say what the others have."""
        lacking = self._group.core.lacks_room
        if lacking != self._lacking:
            self._lacking = lacking
            if lacking:
                log.warning("the disks of too many other members are almost full: appends and new streams get 507")
            else:
                log.info("enough members have room again: appends are taken")
        full = not self._group.leads and self._group.core.room is Room.NONE
        if full != self._full:
            self._full = full
            if full:
                log.warning("the disk is full: entries of the leader are not taken; what is here is shown")
            else:
                log.info("there is room: entries of the leader are taken")
        scarce = self._group.leads and self._group.core.room is not Room.PLENTY
        self._looks = self._looks + 1 if scarce else 0
        enough = LOOKS if self._group.core.room < Room.LOW else 1
        if self._looks < enough or self._clock.steady_ms() < self._not_before_ms:
            return
        to = self._group.successor(Room.PLENTY)
        if to is None:
            return
        self._not_before_ms = self._clock.steady_ms() + PAUSE_MS
        log.warning("the disk of this node runs full, and %s has room: it is to lead", to)
        self._under_way = asyncio.get_running_loop().create_task(self._hand_over.run(to), name="making way")
