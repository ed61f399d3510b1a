"""The recent changes of a shard's listing, which prefix watches poll for (``api.prefix_watch``).

A change is a creation, a deletion, a closure, a job marker or a replacement of user metadata. Other appends do not
count.

A position is an index of the Raft log, so a caller can continue on any member of the shard.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from itertools import takewhile

from durable_streams_cluster.api.interface import ListingChanges
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.driver.handle import GroupHandle

HISTORY_PATHS = 4096
"""Number of recent changes that are kept for the time between two polls."""
MAX_PATHS = 500
"""Maximum number of paths in one result. After more changes, the caller must list the shard again."""
POLL_TIMEOUT_S = 15.0
"""Time after which a poll returns without changes. The next poll then notices if this node has lost its leader."""


class _Poll:
    """The changes that one waiting caller has collected."""

    def __init__(self) -> None:
        self.paths: dict[str, None] | None = {}
        """None if changes were lost."""
        self.has_changes = asyncio.Event()

    def add(self, path: str) -> None:
        if self.paths is None or len(self.paths) == MAX_PATHS:
            self.overflow()
        else:
            self.paths[path] = None
            self.has_changes.set()

    def overflow(self) -> None:
        self.paths = None
        self.has_changes.set()


class ListingChangeLog:
    """The history of changed paths on one replica, and the polls that wait for more."""

    def __init__(self, group: GroupHandle, read_barrier: Callable[[], Awaitable[None]]) -> None:
        self._view = group.view
        self._read_barrier = read_barrier
        self._history: deque[tuple[int, str]] = deque()
        """Each path with the applied index after the batch that changed it."""
        self._complete_after = self._view.applied.index
        """The history holds every change after this index."""
        self._polls: dict[str, set[_Poll]] = {}
        self._prefix_lengths = Counter[int]()
        """The number of polls by the length of their prefix. A change needs one lookup for each length."""
        group.notifier.subscribe_to_listing(self._on_changes)
        group.notifier.subscribe_to_resets(self._on_reset)

    async def wait(self, prefix: str, after: int | None) -> ListingChanges:
        """Return the changes under ``prefix`` since the index ``after``; see ``PrefixShard.wait_for_changes``."""
        await self._read_barrier()
        if after is None or after < self._complete_after:
            return ListingChanges(self._view.applied.index, None)
        poll = _Poll()
        for _, path in reversed(list(takewhile(lambda change: change[0] > after, reversed(self._history)))):
            if path.startswith(prefix):
                poll.add(path)
        self._polls.setdefault(prefix, set()).add(poll)
        self._prefix_lengths[len(prefix)] += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_TIMEOUT_S):
                    await poll.has_changes.wait()
        finally:
            self._prefix_lengths -= {len(prefix): 1}
            self._polls[prefix].remove(poll)
            if not self._polls[prefix]:
                del self._polls[prefix]
        return ListingChanges(self._view.applied.index, None if poll.paths is None else list(poll.paths))

    def _on_changes(self, paths: Collection[str]) -> None:
        for path in paths:
            if path.startswith(RESERVED_PREFIX):
                continue
            if len(self._history) == HISTORY_PATHS:
                self._complete_after = self._history.popleft()[0]
            self._history.append((self._view.applied.index, path))
            for length in self._prefix_lengths:
                for poll in self._polls.get(path[:length], ()):
                    poll.add(path)

    def _on_reset(self) -> None:
        self._history.clear()
        self._complete_after = self._view.applied.index
        for polls in self._polls.values():
            for poll in polls:
                poll.overflow()
