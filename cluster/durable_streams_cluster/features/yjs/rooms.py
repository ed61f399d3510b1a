"""In-memory buffers for awareness updates, which carry the presence and cursors of a document's users.

Each awareness stream has one room, which retains updates for 30 seconds. Updates are not written to any log. Losing one
is harmless, because clients resend their state every 15 seconds as a heartbeat. Rooms implement the same read interface
as streams (``ReadSource``), so both share the code for all read modes.
"""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadStart
from durable_streams_cluster.api.watch import NotificationQueue, Notify, PathWatch
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage
from durable_streams_cluster.features.yjs.paths import BINARY
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge

RETENTION_MS = 30_000
"""Retention time of an update. Clients also drop a peer that has been silent for this long."""
MAX_ROOM_BYTES = 256 * KIB
"""Size limit of one room. The latest update is retained even if it exceeds this limit."""
MAX_ROOM_UPDATES = 10_000
"""Limit on the number of updates in one room. Each read scans them, however small they are."""
MIN_NOTIFY_INTERVAL_S = 0.02
LISTENERS_AT_1S_INTERVAL = 1000
"""Throttling of notifications.

The interval between notifications is at least 20 ms. It grows with the square of the number of listeners, and reaches
one second at 1,000 listeners.
"""


class _Room:
    """The retained updates and the listeners of one awareness stream."""

    def __init__(self, start: int) -> None:
        self.updates: deque[tuple[int, Record]] = deque()
        """Pairs of arrival time (monotonic milliseconds) and update, oldest first."""
        self.start = self.end = self.unnotified_start = start
        """Byte positions: the start and end of the retained updates, and the start of those that await notification."""
        self.listeners: dict[object, Notify] = {}
        self.last_notified_s = 0.0
        self.notify_timer: asyncio.TimerHandle | None = None
        self.cached_page: Page | None = None
        """The most recently built page, which listeners at the same offset share."""


class Rooms:
    """All rooms of this process. Updates from other processes must be passed to :meth:`deliver`.

    A room's name starts with the path of its document, followed by ``?``.
    """

    def __init__(
        self, clock: Clock, publish: Callable[[str, bytes], None], max_bytes: int, registry: LimitRegistry
    ) -> None:
        """Create the rooms, which retain at most ``max_bytes``. ``publish`` sends an update to the other processes."""
        self._max_bytes = max_bytes
        self._registry = registry
        self._clock = clock
        self._publish = publish
        self._generation = clock.wall_ms()
        """Generation of this process's offsets. Offsets from other processes or earlier runs do not apply here."""
        self._rooms: dict[str, _Room] = {}
        self._notifications = NotificationQueue()
        self._retained_bytes = 0
        """Bytes currently retained in all rooms."""
        self._received_bytes = 0
        """Total bytes received. A new room starts here, after all offsets of any earlier room with its name."""
        registry.register(Limit.AWARENESS_BYTES, lambda: Usage(self._retained_bytes, max_bytes))

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the awareness metrics."""
        yield gauge("yjs_awareness_rooms", "Awareness streams with retained updates or listeners.", len(self._rooms))
        received_help = "Bytes of awareness updates received, from clients and from other processes."
        yield counter("yjs_awareness_bytes", received_help, self._received_bytes)

    def publish(self, name: str, update: bytes) -> Offset:
        """Deliver an update locally and broadcast it to the other processes. Return the room's new tail offset."""
        self._publish(name, update)
        return self.deliver(name, update)

    def deliver(self, name: str, update: bytes) -> Offset:
        """Add an update to a local room and schedule the notification of its listeners. Return the new tail offset."""
        room = self._get_or_create(name)
        now_ms = self._clock.monotonic_ms()
        room.end += len(update)
        room.updates.append((now_ms, Record(room.end, update)))
        room.cached_page = None
        self._retained_bytes += len(update)
        self._received_bytes += len(update)
        self._evict_room(room, now_ms)
        if self._retained_bytes > self._max_bytes:
            self.evict()
        if room.listeners and room.notify_timer is None:
            loop = asyncio.get_running_loop()
            interval_s = max(MIN_NOTIFY_INTERVAL_S, (len(room.listeners) / LISTENERS_AT_1S_INTERVAL) ** 2)
            due_s = max(loop.time(), room.last_notified_s + interval_s)
            room.unnotified_start = room.end - len(update)
            room.notify_timer = loop.call_at(due_s, self._notify, name, room)
        return Offset(self._generation, room.end)

    async def run(self) -> None:
        """Evict expired updates periodically until cancelled."""
        while True:
            await asyncio.sleep(RETENTION_MS / 1000)
            self.evict()

    def evict(self) -> None:
        """Evict expired updates, and then the largest documents if the total size still exceeds its limit."""
        now_ms = self._clock.monotonic_ms()
        for name, room in list(self._rooms.items()):
            self._evict_room(room, now_ms)
            self._remove_if_empty(name, room)
        if self._retained_bytes > self._max_bytes:
            self._registry.rejections[Limit.AWARENESS_BYTES] += 1
            self._evict_largest_documents()

    def _evict_largest_documents(self) -> None:
        """Clear the rooms of the documents that retain the most, until half of the size limit is free.

        Any reader of a document can publish to any number of its rooms. A flood must not displace other documents.
        """
        sizes = Counter[str]()
        names = defaultdict[str, list[str]](list)
        for name, room in self._rooms.items():
            document = name.partition("?")[0]
            sizes[document] += room.end - room.start
            names[document].append(name)
        for document, _ in sizes.most_common():
            if self._retained_bytes <= self._max_bytes // 2:
                break
            for name in names[document]:
                self.clear(name)

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page:
        """Read a room as if it were a stream.

        If the offset was issued by another process or has been evicted, the page contains all retained updates.
        """
        room = self._get_or_create(path)
        self._evict_room(room, self._clock.monotonic_ms())
        start = at.position if isinstance(at, Offset) and at.generation == self._generation else 0
        start = room.end if at is OffsetSentinel.NOW else min(max(start, room.start), room.end)
        page = room.cached_page
        if page is None or page.start.position != start:
            page = room.cached_page = self._build_page(path, room, start)
        return page

    def is_in_use(self, path: str) -> bool:
        """Return whether a room has retained updates or listeners."""
        room = self._rooms.get(path)
        return room is not None and bool(room.updates or room.listeners)

    def clear(self, path: str) -> None:
        """Discard all updates of a room."""
        room = self._rooms.get(path)
        if room is not None:
            self._evict_room(room, self._clock.monotonic_ms(), evict_all=True)
            self._remove_if_empty(path, room)

    def watch(self, path: str) -> PathWatch:
        """Return a watch that is notified of new updates in a room."""
        return PathWatch(self, path)

    def register(self, path: str, token: object, notify: Notify) -> None:
        """Register a listener under ``token``. ``notify`` is called when the room has new updates."""
        self._get_or_create(path).listeners[token] = notify

    def remove(self, path: str, token: object) -> None:
        """Remove the listener that is registered under ``token``."""
        room = self._rooms.get(path)
        if room is not None:
            room.listeners.pop(token, None)
            self._remove_if_empty(path, room)

    def _get_or_create(self, name: str) -> _Room:
        room = self._rooms.get(name)
        if room is None:
            room = self._rooms[name] = _Room(self._received_bytes)
        return room

    def _remove_if_empty(self, name: str, room: _Room) -> None:
        """Remove a room that has neither listeners nor updates."""
        if not room.listeners and not room.updates:
            self._rooms.pop(name, None)

    def _evict_room(self, room: _Room, now_ms: int, *, evict_all: bool = False) -> None:
        updates = room.updates
        while updates and (
            evict_all
            or len(updates) > MAX_ROOM_UPDATES
            or updates[0][0] < now_ms - RETENTION_MS
            or (len(updates) > 1 and room.end - room.start > MAX_ROOM_BYTES)
        ):
            record = updates.popleft()[1]
            room.start = record.end
            self._retained_bytes -= len(record.body)

    def _notify(self, name: str, room: _Room) -> None:
        room.notify_timer = None
        room.last_notified_s = asyncio.get_running_loop().time()
        start = room.unnotified_start
        page = self._build_page(name, room, start) if start >= room.start else None
        self._notifications.put(name, room.listeners, page)
        self._notifications.deliver()

    def _build_page(self, path: str, room: _Room, start: int) -> Page:
        return Page(
            stream_id=f"{path}@{self._generation}",
            content_type=BINARY,
            is_json=False,
            start=Offset(self._generation, start),
            next=Offset(self._generation, room.end),
            records=[record for _, record in room.updates if record.end > start],
            up_to_date=True,
            closed=False,
            ttl_s=None,
            expires_at_ms=None,
            encoded={},
        )
