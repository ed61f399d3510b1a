"""The loop of ``Worker.run``, which serves several claims at once, each in a task of its own."""

import asyncio
import math
from collections.abc import Iterator
from functools import partial
from random import SystemRandom

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.subscriptions.candidates import Candidates
from durable_streams_client.subscriptions.held_claims import HeldClaims
from durable_streams_client.subscriptions.owner_rotation import OwnerRotation
from durable_streams_client.subscriptions.slots import SlotAllocator
from durable_streams_client.subscriptions.turns import Handler
from durable_streams_client.transport.clock import loop_time

MAX_CLAIM_DELAY_S = 0.1
"""The head start that a full worker gives to an idle one. All workers race for each new candidate."""


class ClaimPool:
    """One call of ``Worker.run``. The leases that it leaves behind stay in ``claims``."""

    def __init__(
        self, candidates: Candidates, claims: HeldClaims, rotation: OwnerRotation, handler: Handler, concurrency: int
    ) -> None:
        self._candidates = candidates
        self._claims = claims
        self._rotation = rotation
        self._handler = handler
        self._concurrency = concurrency
        self._slots = SlotAllocator(concurrency, rotation, self._list_unclaimed, self._start_task)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The task of each subscription that is being claimed, served or released."""
        self._failed_task: asyncio.Task[None] | None = None
        self._task_ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._backoff = Backoff(SystemRandom().random)
        """The backoff of the search for work. Each claim has its own."""
        self._has_worked = True
        """Whether a claim has been served since the idle time last started."""
        self._is_stopping = False

    async def run(self, idle_s: float | None) -> None:
        """Serve claims until there has been no work for ``idle_s`` seconds."""
        idle_until_s = math.inf
        try:
            for name, scheduler in self._claims.by_name.items():
                scheduler.end_iteration()
                self._start_task(name)
            while True:
                try:
                    await self._allocate_to_candidates()
                    self._raise_failure()
                    if self._has_worked and not self._tasks:
                        self._has_worked = False
                        idle_until_s = self._claims.find_idle_deadline_s(idle_s)
                    if not await self._candidates.wait(math.inf if self._tasks else idle_until_s, [self._task_ended]):
                        return
                    self._raise_failure()
                except DurableStreamError as error:
                    self._raise_failure()
                    await self._claims.recover(error, "", self._backoff)
        finally:
            self._is_stopping = True
            for task in self._tasks.values():
                task.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks.values())

    async def _allocate_to_candidates(self) -> None:
        await self._candidates.start()
        names = {*self._candidates.by_name, *self._tasks}
        if len(names) > 1:
            await self._rotation.look_up(names)
        self._slots.allocate()
        if self._task_ended.done():
            self._task_ended = asyncio.get_running_loop().create_future()

    def _raise_failure(self) -> None:
        if self._failed_task is not None:
            self._failed_task.result()

    def _list_unclaimed(self) -> Iterator[str]:
        if not self._is_stopping:
            yield from (name for name in self._candidates.by_name if name not in self._tasks)

    def _start_task(self, name: str) -> None:
        other_used_count = max(self._slots.used_count - 1, 0)
        task = asyncio.create_task(self._serve(name, MAX_CLAIM_DELAY_S * other_used_count / self._concurrency))
        task.add_done_callback(partial(self._end_task, name))
        self._tasks[name] = task

    def _end_task(self, name: str, task: asyncio.Task[None]) -> None:
        del self._tasks[name]
        if task.cancelled() or task.exception() is not None:
            self._failed_task = self._failed_task or task
            self._is_stopping = True
        self._slots.cancel_reservation(name)
        if not self._task_ended.done():
            self._task_ended.set_result(None)

    async def _serve(self, name: str, claim_delay_s: float) -> None:
        if name not in self._claims.by_name and not await self._acquire(name, claim_delay_s):
            return
        self._has_worked = True
        backoff = Backoff(SystemRandom().random)
        async with self._slots.admit(self._claims.by_name[name], self._handler, self._claims.refresh) as runner:
            while name in self._claims.by_name:
                try:
                    await runner.run()
                    if await self._claims.finish(name):
                        self._candidates.add(name)
                except DurableStreamError as error:
                    await self._claims.recover(error, name, backoff, is_busy=bool(runner.turns))

    async def _acquire(self, name: str, delay_s: float) -> bool:
        if (wait_s := self._candidates.by_name[name].found_at_s + delay_s - loop_time()) > 0:
            await asyncio.sleep(wait_s)
        try:
            scheduler = await self._claims.acquire(name)
        except DurableStreamError as error:
            self._slots.cancel_reservation(name)
            await self._claims.recover(error, name, self._backoff)
            return False
        self._backoff.reset()
        return scheduler is not None
