"""In-memory buffers for awareness updates, which carry the presence and cursors of a document's users.

Each awareness stream has one room, which retains updates for 30 seconds. Updates are not written to any log. Losing one
is harmless, because clients resend their state every 15 seconds as a heartbeat. Rooms implement the same read interface
as streams (``Readable``), so both share the code for all read modes.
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
"""Retention time of an update. Clients also drop a peer that has been silent for this long."""
KEPT_BYTES = 256 * KIB
"""Size limit of one room. The latest update is retained even if it exceeds this limit."""
MOST_BYTES = 64 * MIB
"""Size limit of all rooms together."""
GAP_S, CROWD = 0.02, 1000
"""Throttling of notifications.

The interval between notifications is at least 20 ms. It grows with the square of the number of listeners, and reaches
one second at 1,000 listeners.
"""


class _Room:
    """The retained updates and the listeners of one awareness stream."""

    def __init__(self, begins: int) -> None:
        self.said: deque[tuple[int, Record]] = deque()
        """Pairs of arrival time (monotonic milliseconds) and update, oldest first."""
        self.first = self.end = begins
        """Start and end of the retained updates, as byte positions."""
        self.listeners: dict[object, Callable[[], None]] = {}
        self.told_s = 0.0
        self.due: asyncio.TimerHandle | None = None
        self.page: Page | None = None
        """The most recently built page, which listeners at the same offset share."""


class Rooms:
    """All rooms of this process. Updates from other processes must be passed to :meth:`deliver`."""

    def __init__(self, clock: Clock, publish: Callable[[str, bytes], None]) -> None:
        """Create the rooms. ``publish`` broadcasts a local update to the other processes."""
        self._clock = clock
        self._publish = publish
        self._generation = clock.wall_ms()
        """Generation of this process's offsets. Offsets from other processes or earlier runs do not apply here."""
        self._rooms: dict[str, _Room] = {}
        self._attending = Counter[str]()
        """Number of live reads per room. Several of them may share one entry in the room's listeners."""
        self._kept = 0
        """Bytes currently retained in all rooms."""
        self._said = 0
        """Total bytes received. A new room starts here, after all offsets of any earlier room with its name."""

    def say(self, name: str, words: bytes) -> Offset:
        """Deliver an update locally and broadcast it to the other processes. Return the room's new tail offset."""
        self._publish(name, words)
        return self.hear(name, words)

    def hear(self, name: str, words: bytes) -> Offset:
        """Add an update to a local room and schedule the notification of its listeners. Return the new tail offset."""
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
        """Evict expired updates periodically until cancelled."""
        while True:
            await asyncio.sleep(KEPT_MS / 1000)
            self.tidy()

    def tidy(self) -> None:
        """Evict expired updates. If the total size still exceeds its limit, evict all updates."""
        now_ms = self._clock.steady_ms()
        for all_of_it in (False, True):
            for name, room in list(self._rooms.items()):
                self._forget(room, now_ms, all_of_it=all_of_it)
                self._leave(name, room)
            if self._kept <= MOST_BYTES:
                break

    async def read(self, path: str, at: Offset | From, max_bytes: int | None = None, *, fresh: bool = True) -> Page:
        """Read a room as if it were a stream.

        If the offset was issued by another process or has been evicted, the page contains all retained updates.
        """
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
        """Count a live read of a room for the duration of the context."""
        self._attending[path] += 1
        try:
            yield
        finally:
            self._attending[path] -= 1
            if not self._attending[path]:
                del self._attending[path]

    def is_used(self, path: str) -> bool:
        """Return whether a room has retained updates or listeners."""
        room = self._rooms.get(path)
        return room is not None and bool(room.said or room.listeners)

    def clear(self, path: str) -> None:
        """Discard all updates of a room."""
        room = self._rooms.get(path)
        if room is not None:
            self._forget(room, self._clock.steady_ms(), all_of_it=True)
            self._leave(path, room)

    def watch(self, path: str) -> PathWatch:
        """Return a watch that is notified of new updates in a room."""
        return PathWatch(self, path)

    def register(self, path: str, token: object, wake: Callable[[], None]) -> None:
        """Register a listener under ``token``. ``wake`` is called when the room has new updates."""
        self._room(path).listeners[token] = wake

    def remove(self, path: str, token: object) -> None:
        """Remove the listener that is registered under ``token``."""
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
        """Remove a room that has neither listeners nor updates."""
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
