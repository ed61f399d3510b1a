"""What a node knows of all subscriptions: their logs, and what there is to do in each (PROTOCOL 6, 7).

Every node knows it, from what it stores itself; whoever comes to lead need not learn it first. Nobody looks through
subscriptions for an append: whom a path concerns is found by the path (``patterns``), and what is to do is kept.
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
"""Streams that are looked at before the loop gets its turn."""

log = logging.getLogger(__name__)


class Known(Subscription):
    """A subscription, and what there is to do."""

    __slots__ = ("log", "named", "offset", "pending", "ref")

    def __init__(self, name: str, ref: StreamRef) -> None:
        super().__init__(name)
        self.log = LOGS + name
        self.ref = ref
        """Another one with this name is another stream."""
        self.offset: Offset = START
        """So much of its log is known."""
        self.named: dict[str, None] = {}
        """Streams that are linked by name."""
        self.pending: dict[str, None] = {}
        """Streams with more than was done, in the order in which that was found."""

    @property
    def settled(self) -> Made:
        """What never changes, of one that is there."""
        assert self.made is not None
        return self.made


class Subscribed:
    """See the module."""

    def __init__(self, group: GroupHandle, streams: LocalStreams) -> None:
        self._group = group
        self._view = group.view
        self._streams = streams
        self.by_name: dict[str, Known] = {}
        """Also those that are not there yet."""
        self.on_change: list[Callable[[Known], object]] = []
        """Who is told of each subscription of which something is other than before."""
        self._patterns = Patterns()
        self._named: dict[str, dict[str, None]] = {}
        """Who named a stream, by path."""
        self._moved: dict[str | asyncio.Future[None], None] = {}
        """Paths to be looked at, in the order in which they moved; and who waits until all before him are."""
        self._all_moved = True
        self._some = asyncio.Event()
        self._some.set()
        self._learner: asyncio.Task[None] | None = None
        self._looked = 0
        self._wakes: Counter[str] = Counter()
        """How many subscriptions tell of their work in a stream."""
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
        """For ever, until cancelled; from the start of the node."""
        while True:
            await self._some.wait()
            self._some.clear()
            try:
                await self.learn()
            except StorageError as error:
                self._group.fail(error)
            except Exception:  # Whatever is there, it ends no node.
                log.exception("subscriptions are read anew")
                await asyncio.sleep(1)

    async def learn(self) -> None:
        """Return when all is known that this node shows now: what moves meanwhile may never come to an end."""
        learner = self._learner
        if not (self._moved or self._all_moved) and (learner is None or learner.done()):
            return
        known: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._moved[known] = None
        if learner is None or learner.done():
            # One learns for all: who waits may be called off, and others go by what he began.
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
        """Forget what is known, and read all logs."""
        self._all_moved = False
        for known in list(self.by_name.values()):
            self._forget(known)
        self._moved = dict.fromkeys([*self._paths(LOGS), *self._waiting()])

    # ---------------------------------------------------------------------------------------------------------- logs

    async def _read(self, name: str) -> None:
        """Read on in the log of a subscription."""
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
        except ValueError:  # Whatever is there, it ends no node.
            log.exception("subscription %r cannot be read, and wakes nobody", name)
            self._forget(known)
            return
        if any(change.anew for change in said):
            self._leave(known)
        paths = dict.fromkeys(path for change in said for path in change.links)
        begins = known.made is None
        for change in said:
            known.take(change)
        # A cluster of which this one has a backup may have given out more: no generation is given out twice.
        lost = self._view.group_state().lost_floor
        if known.lease.generation < lost:
            known.lease = replace(known.lease, generation=lost)
        if known.made is not None and begins and (wake_stream := known.made.wanted.wake_stream) is not None:
            self._wakes[wake_stream] += 1
            self._moved[wake_stream] = None  # Patterns find it no more.
        if known.made is not None:
            if begins:
                paths = dict.fromkeys(path for path, link in known.links.items() if link.explicit)
                await self._judge_matching(known, known.made.wanted.pattern)
            for path in paths:
                await self._judge_first(known, path)
            self._tell(known)

    async def _news(self, known: Known) -> list[Change]:
        """What its log says since it was last read."""
        said: list[Change] = []
        while True:
            page = await self._streams.read(known.log, known.offset, fresh=False)
            if not isinstance(page, Page):
                return said  # It is gone: that is told, too.
            for body in page.bodies:
                said += model.decode(body)
            known.offset = page.next
            if page.up_to_date:
                return said

    async def matching(self, pattern: str) -> AsyncIterator[str]:
        """The paths of streams that a pattern fits; others have their turn, however few these are."""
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
            async for path in self.matching(pattern):
                await self._judge_first(known, path)

    async def _judge_first(self, known: Known, path: str) -> None:
        self._name(known, path)
        self.judge(known, path)
        await self._yield()

    def _name(self, known: Known, path: str) -> None:
        """Find him who named a stream by its path."""
        link = known.links.get(path)
        if link is not None and link.explicit:
            known.named[path] = None
            self._named.setdefault(path, {})[known.id] = None
        elif path in known.named:
            del known.named[path]
            self._named[path].pop(known.id, None)
            if not self._named[path]:
                del self._named[path]

    def _leave(self, known: Known) -> None:
        """Nothing concerns it."""
        if known.made is not None and known.made.wanted.pattern is not None:
            self._patterns.remove(known.made.wanted.pattern, known.id)
        if known.made is not None and (wake_stream := known.made.wanted.wake_stream) is not None:
            self._wakes[wake_stream] -= 1
            if not self._wakes[wake_stream]:
                del self._wakes[wake_stream]
                self._moved[wake_stream] = None
        paths, known.links, known.made = list(known.links), {}, None
        for path in paths:
            self._name(known, path)
        known.pending.clear()

    def _forget(self, known: Known) -> None:
        self._leave(known)
        del self.by_name[known.id]
        self._tell(known)

    # ------------------------------------------------------------------------------------------------------- streams

    async def _look(self, path: str) -> None:
        """A stream moved."""
        for name in dict.fromkeys((*self._patterns.concerned(path), *self._named.get(path, ()))):
            known = self.by_name.get(name)  # Others have their turn in between.
            if known is not None and self.judge(known, path):
                self._tell(known)
            await self._yield()

    async def _yield(self) -> None:
        """Something was looked at: thousands of subscriptions may be to the same streams."""
        self._looked += 1
        if self._looked % SLICE == 0:
            await asyncio.sleep(0)

    def _tell(self, known: Known) -> None:
        for told in self.on_change:
            told(known)

    def concerns(self, known: Known, path: str) -> bool:
        """Whether a stream is linked, or will be once it is there."""
        return known.id in self._named.get(path, ()) or self.fits(known, path)

    def fits(self, known: Known, path: str) -> bool:
        """Whether its pattern finds a stream. A wake is no work: two subscriptions to all would wake each other."""
        return path not in self._wakes and known.id in self._patterns.concerned(path)

    def judge(self, known: Known, path: str) -> bool:
        """Find whether there is something to do in a stream; whether that is other than before."""
        found, link = self._streams.lifetimes.here(path), known.links.get(path)
        if not isinstance(found, tuple) and link is not None and not link.explicit:
            del known.links[path]  # Another one that comes there begins anew.
        is_pending = isinstance(found, tuple) and found[1].tail > done(link, *found) and self.concerns(known, path)
        if is_pending == (path in known.pending):
            return False
        if is_pending:
            known.pending[path] = None
        else:
            del known.pending[path]
        return True

    def has_pending(self, known: Known) -> bool:
        """Whether there is something to do. What went of a stream by its age or size is told to nobody else."""
        while known.pending:
            path = next(iter(known.pending))
            self.judge(known, path)
            if path in known.pending:
                return True
        return False


def done(link: Link | None, ref: StreamRef, meta: StreamMeta) -> int:
    """So much of a stream need not be done any more, in bytes: it was, was there before, or is kept no longer."""
    begins = max(meta.head, meta.parent.at if meta.parent is not None else 0)
    return max(begins, link.acked) if link is not None and link.stream == ref.id else begins
