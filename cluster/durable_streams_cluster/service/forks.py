"""Where a fork begins within an append: looked for by the node that is asked, not by all that apply the command.

Up to half a second it may take, and a thousand such commands share an entry of the log: every replica would stand still
at the same time. What is found cannot change, for an append never does. Meanwhile others go on; only what is asked of
the new stream waits behind its creation.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.errors import Overloaded, StorageError, Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.expiry import Lifetimes
from durable_streams_cluster.streams import forks, read
from durable_streams_cluster.streams.commands import Append, Branch, Create, Delete, Fork

MOST_WAITING = 100
"""Forks that wait for their turn to be looked at."""
MOST_BEHIND = 1_000
"""What is asked of one new stream meanwhile."""

Asked = Create | Append | Delete


class Waits(NamedTuple):
    """A command that waits."""

    command: Asked
    propose: Callable[[Asked], Answer]
    size: int
    """Bytes it holds: they count as what is proposed does."""
    since_s: float
    answer: Answer


class Forking:
    """Of one node."""

    def __init__(self, group: GroupHandle, lifetimes: Lifetimes, timeout_s: float) -> None:
        """``timeout_s``: nothing waits for longer before it is proposed."""
        self._group = group
        self._timeout_s = timeout_s
        self._lifetimes = lifetimes
        self._turn = asyncio.Semaphore(1)
        self._tasks: set[asyncio.Task[None]] = set()
        self.waiting: dict[str, deque[Waits]] = {}
        """By path, in order."""

    def begin(self, command: Asked, size: int, propose: Callable[[Asked], Answer]) -> Answer | None:
        """Let a command wait, if it is such a fork or comes behind one at its path; None: nothing is in its way.

        Raises:
            Overloaded: too many others wait.
            StorageFull, StorageError: see ``Admission.admit``.
        """
        queue = self.waiting.get(command.path)
        if queue is None:
            if self._place_of(command) is None:
                return None
            known = self._as_there(command)
            if known is not None:
                return propose(known)
            if len(self.waiting) >= MOST_WAITING:
                raise Overloaded("too many forks within appends are asked for; nothing was made")
        elif len(queue) >= MOST_BEHIND:
            raise Overloaded("too much waits for this stream to be made; nothing was stored")
        self._group.reserve(command, size)
        waits = Waits(command, propose, size, asyncio.get_running_loop().time(), Answer())
        if queue is None:
            queue = self.waiting[command.path] = deque()
            task = asyncio.ensure_future(self._run(command.path))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        queue.append(waits)
        return waits.answer

    async def _run(self, path: str) -> None:
        queue = self.waiting[path]
        while queue:
            command, propose, size, since_s, answer = queue.popleft()
            try:
                try:
                    command = await self._placed(command, since_s)
                    self._check_time(since_s)
                finally:
                    self._group.release(size)  # What is proposed is counted anew.
                propose(command).then(answer.tell)
            except StorageError as error:
                self._group.fail(error)
                answer.tell(Unavailable("this node has failed and is stopping"))
            except Exception as error:
                answer.tell(error)
        del self.waiting[path]

    def _as_there(self, command: Asked) -> Create | None:
        """The command with the place where the fork begins that is there already, if it is asked for once more.

        It is only compared then. But it may be deleted at this moment: so the place must not be missing.
        """
        view = self._group.view
        ref, fork = view.find(command.path), self._place_of(command)
        there = view.meta(ref) if ref is not None else None
        if there is None or there.parent is None or fork is None or fork.offset is None:
            return None
        if there.requested.fork != fork or view.find(fork.source) != there.parent.ref:
            return None
        anchor = fork.offset.position
        branch = Branch(there.parent.ref.id, anchor, there.parent.at - anchor)
        return replace(command, branch=branch) if isinstance(command, Create) else None

    def _place_of(self, command: Asked) -> Fork | None:
        """Where it begins, if that is within an append."""
        fork = command.fork if isinstance(command, Create) else None
        within = fork is not None and fork.offset is not None and fork.sub_offset > 0
        return fork if within else None

    def _check_time(self, since_s: float) -> None:
        if asyncio.get_running_loop().time() - since_s > self._timeout_s:
            raise Unavailable("forks within appends took too long; nothing was stored")

    async def _placed(self, command: Asked, since_s: float) -> Asked:
        """The command with what was found; as it is, if it is no such fork, or what is wrong is soon told."""
        fork = self._place_of(command)
        if fork is None:
            return command
        await self._lifetimes.living(fork.source)
        async with self._turn:
            self._check_time(since_s)
            found = self._lifetimes.here(fork.source)  # Not as it was before the wait: it may have been trimmed.
            if not isinstance(found, tuple):
                return command
            view, (ref, source) = self._group.view, found
            anchor = forks.anchor_of(view, ref, source, fork)
            following = next(read.records(view, ref, source, anchor), None) if isinstance(anchor, int) else None
            if not isinstance(anchor, int) or following is None:
                return command
            looking = forks.looking_within(following.appends[0], fork.sub_offset, is_json=source.is_json)
            while True:
                try:
                    next(looking)
                except StopIteration as ended:
                    return replace(command, branch=Branch(ref.id, anchor, ended.value))
                await asyncio.sleep(0)
