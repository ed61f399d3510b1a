"""Resolution of fork points that lie inside an append, before the fork is proposed.

Finding such a point can take up to half a second, and a thousand commands can share one log entry. If the state machine
searched for them, all replicas would stall at the same time. The node that receives the request searches instead, which
is safe because appends are immutable. Other requests proceed during the search; only writes to the new stream queue up
until it is proposed.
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
"""Maximum number of forks that wait to be resolved."""
MOST_BEHIND = 1_000
"""Maximum number of writes queued for one such fork."""

Asked = Create | Append | Delete


class Waits(NamedTuple):
    """A write that waits for a fork point to be resolved."""

    command: Asked
    propose: Callable[[Asked], Answer]
    size: int
    """Bytes of memory held. They count against the same admission limit as proposals."""
    since_s: float
    answer: Answer


class Forking:
    """The resolver of fork points, with a queue of pending writes for each new fork."""

    def __init__(self, group: GroupHandle, lifetimes: Lifetimes, timeout_s: float) -> None:
        """Create the resolver. A write that waits longer than ``timeout_s`` fails without being proposed."""
        self._group = group
        self._timeout_s = timeout_s
        self._lifetimes = lifetimes
        self._turn = asyncio.Semaphore(1)
        self._tasks: set[asyncio.Task[None]] = set()
        self.waiting: dict[str, deque[Waits]] = {}
        """Queued writes by path, in arrival order."""

    def begin(self, command: Asked, size: int, propose: Callable[[Asked], Answer]) -> Answer | None:
        """Take over a write if it is a fork inside an append, or if such a fork is pending at its path.

        Returns:
            The write's future, or None if the caller should propose the write itself.

        Raises:
            Overloaded: Too many writes are queued.
            StorageFull, StorageError: See ``Admission.admit``.
        """
        queue = self.waiting.get(command.path)
        if queue is None:
            if self._place_of(command) is None:
                return None
            known = self._as_there(command)
            if known is not None:
                return propose(known)
            if len(self.waiting) >= MOST_WAITING:
                raise Overloaded("too many forks with a sub-offset are pending; nothing was created")
        elif len(queue) >= MOST_BEHIND:
            raise Overloaded("too many writes are waiting for this fork to be created; nothing was stored")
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
                    self._group.release(size)  # Proposing reserves the bytes again.
                propose(command).then(answer.tell)
            except StorageError as error:
                self._group.fail(error)
                answer.tell(Unavailable("this node has failed and is stopping"))
            except Exception as error:
                answer.tell(error)
        del self.waiting[path]

    def _as_there(self, command: Asked) -> Create | None:
        """If the command repeats the creation of an existing fork, return it with that fork's resolved point.

        The state machine normally just compares such a command with the existing fork. It still needs the point,
        because the fork may be deleted before the command is applied.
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
        """Return the command's fork parameters if the fork point lies inside an append, otherwise None."""
        fork = command.fork if isinstance(command, Create) else None
        within = fork is not None and fork.offset is not None and fork.sub_offset > 0
        return fork if within else None

    def _check_time(self, since_s: float) -> None:
        if asyncio.get_running_loop().time() - since_s > self._timeout_s:
            raise Unavailable("timed out waiting for a fork sub-offset to be resolved; nothing was stored")

    async def _placed(self, command: Asked, since_s: float) -> Asked:
        """Return the command with its resolved fork point.

        Return it unchanged if it needs no resolution, or if the state machine can reject it cheaply.
        """
        fork = self._place_of(command)
        if fork is None:
            return command
        await self._lifetimes.living(fork.source)
        async with self._turn:
            self._check_time(since_s)
            # Look it up again: the source may have been trimmed during the wait.
            found = self._lifetimes.here(fork.source)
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
