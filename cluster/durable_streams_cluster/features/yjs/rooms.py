"""Presence: who is at a document now, and where their cursors are. In memory, and for half a minute.

It is no part of any log: what is lost is said again within fifteen seconds, for that is how clients keep each other
from forgetting them. A room is read as a stream is (``Readable``), so that all ways to read one are the same.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from durable_streams_cluster.api.interface import From, Page
from durable_streams_cluster.api.watch import PathWatch
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.features.yjs.paths import BINARY
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.view import Record

KEPT_MS = 30_000
"""After which clients forget who has said nothing."""
KEPT_BYTES = 256 * KIB
"""Of one room, at most; its newest word is always kept."""
MOST_BYTES = 64 * MIB
"""Of all rooms."""
GAP_S, CROWD = 0.02, 1000
"""Listeners are told at most so often (seconds). More than a hundred wait longer, and a ``CROWD`` for a second."""


class _Room:
    """What was said, the oldest first, and who listens."""

    def __init__(self, begins: int) -> None:
        self.said: deque[tuple[int, Record]] = deque()
        """When (steady), and what."""
        self.first = self.end = begins
        """Where what is kept begins and ends, in bytes."""
        self.listeners: dict[object, Callable[[], None]] = {}
        self.told_s = 0.0
        self.due: asyncio.TimerHandle | None = None
        self.page: Page | None = None
        """What those are told who heard everything before."""


class Rooms:
    """Of one process. What is said in others has to be brought here (``hear``)."""

    def __init__(self, clock: Clock, publish: Callable[[str, bytes], None]) -> None:
        """Create the rooms. ``publish`` broadcasts a local update to the other processes."""
        self._clock = clock
        self._publish = publish
        self._generation = clock.wall_ms()
        """Of offsets: those of another process, or of an earlier one, mean nothing here."""
        self._rooms: dict[str, _Room] = {}
        self._attending = Counter[str]()
        """How many listen in each; some of them share a place among the listeners."""
        self._kept = 0
        """Bytes in all of them."""
        self._said = 0
        """Bytes ever. A room begins here, and so behind whatever was in one of its name before."""

    def say(self, name: str, words: bytes) -> Offset:
        """Tell everybody who is in a room, here and elsewhere."""
        self._publish(name, words)
        return self.hear(name, words)

    def hear(self, name: str, words: bytes) -> Offset:
        """Tell those who are in it here."""
        room, now_ms = self._room(name), self._clock.steady_ms()
        room.end += len(words)
        room.said.append((now_ms, Record(room.end, words)))
        room.page = None
        self._kept += len(words)
        self._said += len(words)
        self._forget(room, now_ms)
        if self._kept > MOST_BYTES:
            self.tidy()
        if room.listeners and room.due is None:
            loop = asyncio.get_running_loop()
            gap_s = max(GAP_S, (self._attending[name] / CROWD) ** 2)
            room.due = loop.call_at(max(loop.time(), room.told_s + gap_s), self._tell, room)
        return Offset(self._generation, room.end)

    async def run(self) -> None:
        """Tidy up now and then, for ever."""
        while True:
            await asyncio.sleep(KEPT_MS / 1000)
            self.tidy()

    def tidy(self) -> None:
        """Forget what is old; to be called now and then. If it is too much all the same, forget all."""
        now_ms = self._clock.steady_ms()
        for all_of_it in (False, True):
            for name, room in list(self._rooms.items()):
                self._forget(room, now_ms, all_of_it=all_of_it)
                self._leave(name, room)
            if self._kept <= MOST_BYTES:
                break

    async def read(self, path: str, at: Offset | From, max_bytes: int | None = None, *, fresh: bool = True) -> Page:
        """See ``api.Streams``. Whoever comes from elsewhere, or heard what is forgotten, is told all that is kept."""
        room = self._room(path)
        self._forget(room, self._clock.steady_ms())
        start = at.position if isinstance(at, Offset) and at.generation == self._generation else 0
        start = room.end if at is From.NOW else min(max(start, room.first), room.end)
        page = room.page
        if page is None or page.start.position != start:
            page = room.page = self._page(path, room, start)
        return page

    @contextmanager
    def attended(self, path: str) -> Iterator[None]:
        """Somebody listens there meanwhile."""
        self._attending[path] += 1
        try:
            yield
        finally:
            self._attending[path] -= 1
            if not self._attending[path]:
                del self._attending[path]

    def is_used(self, path: str) -> bool:
        """Something was said there, or somebody listens."""
        room = self._rooms.get(path)
        return room is not None and bool(room.said or room.listeners)

    def clear(self, path: str) -> None:
        """Forget what was said there."""
        room = self._rooms.get(path)
        if room is not None:
            self._forget(room, self._clock.steady_ms(), all_of_it=True)
            self._leave(path, room)

    def watch(self, path: str) -> PathWatch:
        """See ``api.Streams``."""
        return PathWatch(self, path)

    def register(self, path: str, token: object, wake: Callable[[], None]) -> None:
        """See ``api.watch.Registry``."""
        self._room(path).listeners[token] = wake

    def remove(self, path: str, token: object) -> None:
        """See ``api.watch.Registry``."""
        room = self._rooms.get(path)
        if room is not None:
            room.listeners.pop(token, None)
            self._leave(path, room)

    def _room(self, name: str) -> _Room:
        room = self._rooms.get(name)
        if room is None:
            room = self._rooms[name] = _Room(self._said)
        return room

    def _leave(self, name: str, room: _Room) -> None:
        """An empty room where nothing is known is none."""
        if not room.listeners and not room.said:
            self._rooms.pop(name, None)

    def _forget(self, room: _Room, now_ms: int, *, all_of_it: bool = False) -> None:
        said = room.said
        while said and (
            all_of_it or said[0][0] < now_ms - KEPT_MS or (len(said) > 1 and room.end - room.first > KEPT_BYTES)
        ):
            record = said.popleft()[1]
            room.first = record.end
            self._kept -= len(record.body)

    def _tell(self, room: _Room) -> None:
        room.due, room.told_s = None, asyncio.get_running_loop().time()
        for wake in tuple(room.listeners.values()):
            wake()

    def _page(self, path: str, room: _Room, start: int) -> Page:
        return Page(
            stream=f"{path}@{self._generation}",
            content_type=BINARY,
            is_json=False,
            start=Offset(self._generation, start),
            next=Offset(self._generation, room.end),
            records=[each for _, each in room.said if each.end > start],
            up_to_date=True,
            closed=False,
            ttl_s=None,
            expires_at_ms=None,
            encoded={},
        )
