"""In-memory index of all subscriptions and their pending streams (PROTOCOL 6, 7).

Every node maintains the index from its local replica, so a new leader does not have to build it first. An append never
causes a scan of all subscriptions: the affected ones are looked up by path (``patterns``), and their sets of pending
streams are updated incrementally.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator

from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.limits import RESERVED
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions import model, patterns
from durable_streams_cluster.features.subscriptions.model import Change, Link, Made, Subscription
from durable_streams_cluster.features.subscriptions.patterns import Patterns
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.offsets import START, Offset

LOGS = f"{RESERVED}subscriptions/"
SLICE = 100
"""Number of streams to process before yielding to the event loop."""

log = logging.getLogger(__name__)


class Known(Subscription):
    """A subscription together with its log position and its pending streams."""

    __slots__ = ("explicit_paths", "log_path", "offset", "pending", "ref")

    def __init__(self, name: str, ref: StreamRef) -> None:
        super().__init__(name)
        self.log_path = LOGS + name
        self.ref = ref
        """The log stream. A subscription that is recreated under the same name has a different one."""
        self.offset: Offset = START
        """Offset up to which the log has been applied."""
        self.explicit_paths: dict[str, None] = {}
        """Paths of the explicitly linked streams, as an ordered set."""
        self.pending: dict[str, None] = {}
        """Paths of the streams with unacknowledged data, in order of discovery."""

    @property
    def settled(self) -> Made:
        """The definition, for callers that know that the subscription has been fully created."""
        assert self.definition is not None
        return self.definition


class Subscribed:
    """Index that follows the subscription logs and tracks which streams have pending work."""

    def __init__(self, group: GroupHandle, streams: LocalStreams) -> None:
        self._group = group
        self._view = group.view
        self._streams = streams
        self.by_name: dict[str, Known] = {}
        """All subscriptions that have a log, including those whose creation is incomplete."""
        self.on_change: list[Callable[[Known], object]] = []
        """Callbacks to invoke with a subscription whenever it changes or is removed."""
        self._patterns = Patterns()
        self._named: dict[str, dict[str, None]] = {}
        """Names of the subscriptions that link a stream explicitly, by stream path."""
        self._moved: dict[str | asyncio.Future[None], None] = {}
        """Queue of changed paths. A future in the queue is resolved once all earlier entries are processed."""
        self._all_moved = True
        self._some = asyncio.Event()
        self._some.set()
        self._learner: asyncio.Task[None] | None = None
        self._looked = 0
        self._wakes: Counter[str] = Counter()
        """Number of subscriptions that use each wake stream, by path."""
        group.notifier.subscribe(self._on_moved)
        group.notifier.subscribe_to_resets(self._on_all_moved)

    def _on_moved(self, path: str) -> None:
        if path.startswith(LOGS) or (self.by_name and not path.startswith(RESERVED)):
            self._moved[path] = None
            self._some.set()

    def _on_all_moved(self) -> None:
        self._all_moved = True
        self._some.set()

    def _paths(self, beginning: str) -> Iterator[str]:
        after = ""
        while paths := self._view.paths(beginning, after, SLICE):
            yield from paths
            after = paths[-1]

    async def run(self) -> None:
        """Keep the index up to date, from node startup until cancelled."""
        while True:
            await self._some.wait()
            self._some.clear()
            try:
                await self.learn()
            except StorageError as error:
                self._group.fail(error)
            except Exception:  # The content of a log must never crash the node.
                log.exception("failed to update subscription index; rebuilding")
                await asyncio.sleep(1)

    async def learn(self) -> None:
        """Wait until the index reflects everything that the local replica had applied at the time of the call.

        Later changes are not awaited, because under continuous writes the queue might never become empty.
        """
        learner = self._learner
        if not (self._moved or self._all_moved) and (learner is None or learner.done()):
            return
        known: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._moved[known] = None
        if learner is None or learner.done():
            # Process the queue in a shared task. The caller may be cancelled, and other callers depend on the work that
            # it started.
            learner = self._learner = asyncio.ensure_future(self._learn())
            learner.add_done_callback(self._learned)
        await known

    def _learned(self, learner: "asyncio.Task[None]") -> None:
        if self._learner is learner:
            self._learner = None
        failure = learner.exception() if not learner.cancelled() else None
        if failure is None:
            return
        self._on_all_moved()
        for known in self._waiting():
            del self._moved[known]
            if not known.done():
                known.set_exception(failure)

    def _waiting(self) -> "list[asyncio.Future[None]]":
        return [each for each in self._moved if isinstance(each, asyncio.Future)]

    async def _learn(self) -> None:
        while self._moved or self._all_moved:
            if self._all_moved:
                self._begin_anew()
                continue
            path = next(iter(self._moved))
            del self._moved[path]
            if isinstance(path, asyncio.Future):
                if not path.done():
                    path.set_result(None)
                continue
            if path.startswith(LOGS):
                await self._read(path[len(LOGS) :])
            else:
                await self._look(path)
            await self._yield()

    def _begin_anew(self) -> None:
        """Clear the index and queue all subscription logs for reading."""
        self._all_moved = False
        for known in list(self.by_name.values()):
            self._forget(known)
        self._moved = dict.fromkeys([*self._paths(LOGS), *self._waiting()])

    # ---------------------------------------------------------------------------------------------------------- logs

    async def _read(self, name: str) -> None:
        """Apply the new records of a subscription's log."""
        found, known = self._streams.lifetimes.here(LOGS + name), self.by_name.get(name)
        if known is not None and not (isinstance(found, tuple) and found[0] == known.ref):
            self._forget(known)
            known = None
        if not isinstance(found, tuple):
            return
        if known is None:
            known = self.by_name[name] = Known(name, found[0])
        try:
            said = await self._news(known)
        except ValueError:  # The content of a log must never crash the node.
            log.exception("invalid subscription log; subscription disabled", extra={"fields": {"subscription": name}})
            self._forget(known)
            return
        if any(change.anew for change in said):
            self._leave(known)
        paths = dict.fromkeys(path for change in said for path in change.links)
        begins = known.definition is None
        for change in said:
            known.take(change)
        # After a restore from backup, the original cluster may have issued higher generations. Skip past them, so that
        # no generation is issued twice.
        lost = self._view.group_state().lost_floor
        if known.lease.generation < lost:
            known.lease = replace(known.lease, generation=lost)
        if known.definition is not None and begins and (wake_stream := known.definition.wanted.wake_stream) is not None:
            self._wakes[wake_stream] += 1
            self._moved[wake_stream] = None  # Patterns no longer match this stream, so re-evaluate it.
        if known.definition is not None:
            if begins:
                paths = dict.fromkeys(path for path, link in known.links.items() if link.explicit)
                await self._judge_matching(known, known.definition.wanted.pattern)
            for path in paths:
                await self._judge_first(known, path)
            self._tell(known)

    async def _news(self, known: Known) -> list[Change]:
        """Read and return the changes that were appended to a subscription's log since the last read."""
        said: list[Change] = []
        while True:
            page = await self._streams.read(known.log_path, known.offset, fresh=False)
            if not isinstance(page, Page):
                return said  # The log was deleted. The deletion triggers its own notification.
            for body in page.bodies:
                said += model.decode(body)
            known.offset = page.next
            if page.up_to_date:
                return said

    async def matching_paths(self, pattern: str) -> AsyncIterator[str]:
        """Yield the paths of the streams that match a pattern.

        The scan yields to the event loop periodically, even if few paths match.
        """
        only = Patterns()
        only.add(pattern, "")
        for number, path in enumerate(self._paths(patterns.beginning(pattern)), 1):
            if only.concerned(path) and not path.startswith(RESERVED):
                yield path
            if number % SLICE == 0:
                await asyncio.sleep(0)

    async def _judge_matching(self, known: Known, pattern: str | None) -> None:
        if pattern is not None:
            self._patterns.add(pattern, known.id)
            async for path in self.matching_paths(pattern):
                await self._judge_first(known, path)

    async def _judge_first(self, known: Known, path: str) -> None:
        self._name(known, path)
        self.judge(known, path)
        await self._yield()

    def _name(self, known: Known, path: str) -> None:
        """Update the index of explicit links for one subscription and path."""
        link = known.links.get(path)
        if link is not None and link.explicit:
            known.explicit_paths[path] = None
            self._named.setdefault(path, {})[known.id] = None
        elif path in known.explicit_paths:
            del known.explicit_paths[path]
            self._named[path].pop(known.id, None)
            if not self._named[path]:
                del self._named[path]

    def _leave(self, known: Known) -> None:
        """Remove a subscription's pattern, links and wake stream from the index, and clear its definition."""
        if known.definition is not None and known.definition.wanted.pattern is not None:
            self._patterns.remove(known.definition.wanted.pattern, known.id)
        if known.definition is not None and (wake_stream := known.definition.wanted.wake_stream) is not None:
            self._wakes[wake_stream] -= 1
            if not self._wakes[wake_stream]:
                del self._wakes[wake_stream]
                self._moved[wake_stream] = None
        paths, known.links, known.definition = list(known.links), {}, None
        for path in paths:
            self._name(known, path)
        known.pending.clear()

    def _forget(self, known: Known) -> None:
        self._leave(known)
        del self.by_name[known.id]
        self._tell(known)

    # ------------------------------------------------------------------------------------------------------- streams

    async def _look(self, path: str) -> None:
        """Re-evaluate a changed stream for every subscription that covers it."""
        for name in dict.fromkeys((*self._patterns.concerned(path), *self._named.get(path, ()))):
            known = self.by_name.get(name)  # The subscription may have been removed while this task yielded.
            if known is not None and self.judge(known, path):
                self._tell(known)
            await self._yield()

    async def _yield(self) -> None:
        """Yield to the event loop periodically, because thousands of subscriptions may cover one stream."""
        self._looked += 1
        if self._looked % SLICE == 0:
            await asyncio.sleep(0)

    def _tell(self, known: Known) -> None:
        for told in self.on_change:
            told(known)

    def concerns(self, known: Known, path: str) -> bool:
        """Return whether a path is linked explicitly or by pattern. The stream does not have to exist."""
        return known.id in self._named.get(path, ()) or self.fits(known, path)

    def fits(self, known: Known, path: str) -> bool:
        """Return whether the subscription's pattern matches a path.

        Wake streams never match. Otherwise, two subscriptions to ``**`` would wake each other in an endless loop.
        """
        return path not in self._wakes and known.id in self._patterns.concerned(path)

    def judge(self, known: Known, path: str) -> bool:
        """Recompute whether a stream has pending work, and return whether that status changed."""
        found, link = self._streams.lifetimes.here(path), known.links.get(path)
        if not isinstance(found, tuple) and link is not None and not link.explicit:
            del known.links[path]  # A stream that is recreated at this path starts unacknowledged.
        is_pending = isinstance(found, tuple) and found[1].tail > done(link, *found) and self.concerns(known, path)
        if is_pending == (path in known.pending):
            return False
        if is_pending:
            known.pending[path] = None
        else:
            del known.pending[path]
        return True

    def has_pending(self, known: Known) -> bool:
        """Return whether the subscription has pending work.

        Pending streams are checked again here, because retention trims a stream without a notification.
        """
        while known.pending:
            path = next(iter(known.pending))
            self.judge(known, path)
            if path in known.pending:
                return True
        return False


def done(link: Link | None, ref: StreamRef, meta: StreamMeta) -> int:
    """Return the byte position up to which a stream needs no processing.

    This covers data that was acknowledged, predates the link, was inherited by a fork, or was trimmed by retention.
    """
    begins = max(meta.head, meta.parent.at if meta.parent is not None else 0)
    return max(begins, link.acked) if link is not None and link.stream == ref.id else begins
