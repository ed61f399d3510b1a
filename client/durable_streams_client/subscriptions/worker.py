"""Work that a worker has: how much of it is done, and that he is heard of.

A worker: does what there is to do in subscriptions, with any number of others, and loses nothing when it dies.
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from random import SystemRandom
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self
from uuid import uuid4

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import (
    ClaimedError,
    DurableStreamError,
    NoWorkError,
    RetentionGoneError,
    StreamClosedError,
    StreamNotFoundError,
    SubscriptionError,
    SubscriptionNotFoundError,
    WorkLostError,
)
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.subscription import Claim, Pending, Subscription, list_subscriptions
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, Offset, Page

SAID_S = 1.0
"""What was done is said so often at least: so much is done again after a crash."""
HEARD_OF = 3
"""Heartbeats in a lease."""

log = logging.getLogger(__name__)


class Held:
    """One claim, until it is given back or lost."""

    def __init__(self, session: Session, claim: Claim, reached: dict[str, Offset], max_bytes: int) -> None:
        """``reached``: how far this worker came in each stream before, though perhaps he could not say so."""
        self._session = session
        self.claim = claim
        self._reached = reached
        self._max_bytes = max_bytes
        self.left = {each.path: each for each in claim.streams}
        """By path, where what is to be done begins."""
        self._unsaid = {path: at for path, at in reached.items() if path in self.left and at > self.left[path].offset}
        for path, offset in self._unsaid.items():
            self._go_on(path, offset)
        self._said_s = self._heard_s = _now()
        self.lost = asyncio.Event()
        """Another worker may have it."""
        self._beating = asyncio.create_task(self._beat())

    def did(self, path: str, offset: Offset) -> None:
        """All of a stream before ``offset`` is done."""
        self._unsaid[path] = self._reached[path] = offset
        self._go_on(path, offset)

    def _go_on(self, path: str, offset: Offset) -> None:
        left = self.left.get(path)
        if left is not None and offset < left.tail:  # Offsets grow as texts do (PROTOCOL 8).
            self.left[path] = Pending(path, offset, left.tail)
        else:
            self.left.pop(path, None)

    async def read(self, path: str) -> Page | None:
        """What is to be done next in a stream; None: nothing, and it is left no more."""
        stream, offset, page = Stream(self._session, path), self.left[path].offset, None
        with contextlib.suppress(StreamNotFoundError):
            try:
                page = await stream.read(offset, max_bytes=self._max_bytes)
            except RetentionGoneError as gone:
                page = await stream.read(gone.offset, max_bytes=self._max_bytes) if gone.offset else None
        if page is not None and page.bodies:
            return page
        self.left.pop(path, None)
        return None

    async def say_soon(self) -> None:
        """Say what is done, unless that was said just now. Raises WorkLostError: another worker may have the rest."""
        if self.lost.is_set():
            raise WorkLostError("nothing was heard of this worker for too long")
        if _now() - self._said_s >= SAID_S:
            await self.say()

    async def say(self, *, done: bool = False, timeout_s: float | None = None) -> bool:
        """Say what is done; ``done``: and give back the rest, if there is any. Whether there is more to do then."""
        said, self._said_s = dict(self._unsaid), _now()
        begun_s = self._said_s
        more = await self.claim.ack(said, done=done, timeout_s=timeout_s)
        self._heard_s = max(self._heard_s, begun_s)
        self._unsaid = {path: offset for path, offset in self._unsaid.items() if said.get(path) != offset}
        if done:
            for each in self.claim.streams:
                self._reached.pop(each.path, None)
        return more

    async def _beat(self) -> None:
        """Say now and then that somebody is at work."""
        wait_s = every_s = self.claim.lease_s / HEARD_OF
        while True:
            await asyncio.sleep(wait_s)
            wait_s = every_s if await self._is_heard(every_s) else every_s / 10  # By the next node, perhaps.

    async def _is_heard(self, within_s: float) -> bool:
        try:
            await self.say(timeout_s=within_s)
        except (WorkLostError, SubscriptionNotFoundError):
            self.lost.set()
            self._beating.cancel()
        except DurableStreamError as error:
            log.warning("nobody hears that work goes on: %s", error)
            if _now() - self._heard_s >= self.claim.lease_s:
                self.lost.set()  # The lease has ended, whoever knows of it.
                self._beating.cancel()
            return False
        return True

    def end(self) -> None:
        """Nothing more is said."""
        self._beating.cancel()


def _now() -> float:
    return asyncio.get_running_loop().time()


if TYPE_CHECKING:
    from durable_streams_client.streams.consumer import Follower

LOOK_S = 30.0
"""So often it looks for work though nobody has told of any."""


@dataclass(frozen=True, slots=True)
class Work:
    """Something new in a stream."""

    subscription: str
    path: str
    """Of the stream."""
    page: Page
    """What is new: whole appends."""
    generation: int
    """See ``Claim``."""

    @property
    def data(self) -> bytes:
        """See ``Page.data``."""
        return self.page.data

    def json(self) -> list[Any]:
        """See ``Page.json``."""
        return self.page.json()


Do = Callable[[Work], Awaitable[object]]


class _Raised(Exception):
    """What was to do a piece of work failed. It is no matter of the cluster's, whatever it is."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self.error = error


class Worker:
    """Work, one piece after the other, for ever. What it gave is done when it is asked for the next one.

    ::

        async with client.subscription("agents").worker() as worker:
            async for work in worker:
                for message in work.json():
                    ...

    ``run`` does the same with several streams at once. An error that leaves the block, or ``break``, gives back the
    last piece and what follows: another worker is woken. Who dies is noticed when his lease ends. So all is done at
    least once, and what was done just before may be done again.
    """

    def __init__(
        self, session: Session, wake_stream: str, subscription: str, name: str, max_bytes: int, idle_s: float | None
    ) -> None:
        """See ``Client.worker``."""
        self._session = session
        self._wake_stream = wake_stream
        self._only = subscription
        self.name = name or f"{socket.gethostname()}-{os.getpid()}-{uuid4().hex[:6]}"
        """What others are told who want the same work."""
        self._max_bytes = max_bytes
        self._idle_s = idle_s
        self._events: Follower | None = None
        self._next: asyncio.Task[Page] | None = None
        self._due: dict[str, str] = {}
        """Subscriptions that may have something to do, and how a claim of each is called, should it be repeated."""
        self._reached: dict[str, dict[str, Offset]] = {}
        """By subscription and path, what was done and could not be said."""
        self._held: Held | None = None
        self._given: tuple[str, Offset] | None = None
        self._backoff = Backoff(SystemRandom().random)
        self._entered = False

    def __aiter__(self) -> Self:
        self._given = None  # Whoever begins anew did not come to the end of the last piece.
        return self

    async def __anext__(self) -> Work:
        if self._given is not None and self._held is not None:
            self._held.did(*self._given)
        self._given = None
        while True:
            async with self._patiently():
                held = self._held or await self._find()
                if held is None:
                    break
                work = await self._advance(held)
                if work is not None:
                    return work
        raise StopAsyncIteration

    async def _advance(self, held: Held) -> Work | None:
        """The next piece; None: there is none, and the claim was given back."""
        while held.left:
            path = next(iter(held.left))
            page = await held.read(path)
            if page is not None:
                await held.say_soon()
                self._given = path, page.next_offset
                return Work(held.claim.subscription, path, page, held.claim.generation)
        await self._finish(held)
        return None

    async def run(self, do: Do, *, at_a_time: int = 10) -> None:
        """Have ``do`` called with each piece of work, of up to so many streams at once; of one stream in its order.

        Returns when there was nothing for ``idle_s``. What ``do`` raises ends it, and is raised. Where another worker
        may have the work meanwhile, calls that are under way are cancelled.
        """
        try:
            while True:
                async with self._patiently():
                    held = self._held or await self._find()
                    if held is None:
                        return
                    await self._do_all(held, do, at_a_time)
                    await self._finish(held)
        except _Raised as raised:
            raise raised.error from None

    async def _do_all(self, held: Held, do: Do, at_a_time: int) -> None:
        places = asyncio.Semaphore(at_a_time)

        async def do_stream(path: str) -> None:
            async with places:
                while path in held.left and (page := await held.read(path)) is not None:
                    try:
                        await do(Work(held.claim.subscription, path, page, held.claim.generation))
                    except Exception as error:
                        raise _Raised(error) from error
                    held.did(path, page.next_offset)
                    await held.say_soon()

        doing = [asyncio.ensure_future(do_stream(path)) for path in held.left]
        lost: asyncio.Future[Any] = asyncio.ensure_future(held.lost.wait())
        all_done: asyncio.Future[Any] = asyncio.gather(*doing)
        try:
            await asyncio.wait([all_done, lost], return_when=asyncio.FIRST_COMPLETED)
            if not all_done.done():
                raise WorkLostError("nothing was heard of this worker for too long")
            all_done.result()
        finally:
            ending = [*doing, lost]
            for each in ending:
                each.cancel()
            await asyncio.wait(ending)
            if all_done.done() and not all_done.cancelled():
                all_done.exception()

    async def _finish(self, held: Held) -> None:
        """All of it is done."""
        if await held.say(done=True):
            self._due.setdefault(held.claim.subscription, uuid4().hex)
        self._let_go()

    def _let_go(self) -> None:
        if self._held is not None:
            self._held.end()
        self._held = self._given = None

    @contextlib.asynccontextmanager
    async def _patiently(self) -> AsyncIterator[None]:
        """What the cluster cannot do now, it can later."""
        try:
            yield
        except (WorkLostError, SubscriptionNotFoundError) as error:
            if self._held is None:
                raise
            log.warning("%s goes on without what it had: %s", self.name, error)
            self._let_go()
        except DurableStreamError as error:
            if not (error.retryable or error.maybe_applied):
                raise
            wait_s = self._backoff.wait_s(getattr(error, "retry_after_s", 0.0))
            log.warning("%s waits for the cluster: %s", self.name, error)
            await asyncio.sleep(wait_s)
        else:
            self._backoff.reset()

    # ---------------------------------------------------------------------------------------------------- finding work

    async def _find(self) -> Held | None:
        """Wait until there is something to do; None: for too long there was nothing."""
        if not self._entered:
            raise RuntimeError("use it in a block, which gives back what is not done: async with ... as worker")
        if self._events is None:
            await self._listen()
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        while True:
            while self._due:
                name, by = next(iter(self._due.items()))
                if (claim := await self._claim(name, by)) is not None:
                    reached = self._reached.setdefault(name, {})
                    self._held = Held(self._session, claim, reached, self._max_bytes)
                    return self._held
            wait_s = LOOK_S if self._idle_s is None else min(LOOK_S, begun_s + self._idle_s - loop.time())
            if wait_s <= 0:
                return None
            if not await self._hear(wait_s) and self._only:  # Of many it is told again, which costs less than to ask.
                await self._look()

    async def _claim(self, name: str, by: str) -> Claim | None:
        try:
            claim = await Subscription(self._session, name).claim(self.name, by=by)
        except (NoWorkError, ClaimedError):
            claim = None
        except SubscriptionNotFoundError:
            if self._only:
                raise
            claim = None
        # Only now: whoever was not answered asks again, and is told that it is his.
        self._due.pop(name, None)
        return claim

    async def _listen(self) -> None:
        """Hear of work from now on."""
        if not self._wake_stream:
            info = await Subscription(self._session, self._only).read()
            if info.wake_stream is None:
                raise ValueError(f"nobody claims the work of {self._only!r}: a webhook is told of it")
            self._wake_stream = info.wake_stream
        stream = Stream(self._session, self._wake_stream)
        begin = (await stream.read(NOW)).next_offset
        await self._look()
        self._events = stream.follow(begin)

    async def _hear(self, wait_s: float) -> bool:
        """Whether the wake stream tells of work within that time."""
        assert self._events is not None
        if self._next is None:
            self._next = asyncio.ensure_future(anext(self._events))
        if not (await asyncio.wait({self._next}, timeout=wait_s))[0]:
            return False
        heard, self._next = self._next, None
        try:
            page = heard.result()
        except (RetentionGoneError, StreamNotFoundError):  # What it told is not there any more, or another one is.
            self._events = None
            await self._listen()
            return True
        except StopAsyncIteration:
            raise StreamClosedError(f"{self._wake_stream!r} is closed: nobody tells of work any more") from None
        for event in page.json():
            name = event.get("subscription_id") if isinstance(event, dict) else None
            if isinstance(name, str) and self._only in ("", name):
                self._due.setdefault(name, uuid4().hex)
        return True

    async def _look(self) -> None:
        """What there is to do though no event tells of it: it may have been told to one who died."""
        if self._only:
            self._due.setdefault(self._only, uuid4().hex)
            return
        with contextlib.suppress(SubscriptionError):  # Other servers know no list; their events are told again.
            for each in await list_subscriptions(self._session):
                if each.wake_stream == self._wake_stream and each.pending:
                    self._due.setdefault(each.id, uuid4().hex)

    # ------------------------------------------------------------------------------------------------------------ ends

    async def aclose(self) -> None:
        """Give back what is not done."""
        held, self._entered = self._held, False
        self._let_go()
        if self._next is not None:
            self._next.cancel()
            await asyncio.wait({self._next})
            self._next = None
        if self._events is not None:
            await self._events.aclose()
            self._events = None
        if held is not None:
            with contextlib.suppress(WorkLostError, SubscriptionNotFoundError):
                await held.say(done=True)

    async def __aenter__(self) -> Self:
        self._entered = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.aclose()
        except DurableStreamError as failure:
            if error is None:
                raise
            log.warning("%s could not give back its work: others get it when its lease ends: %s", self.name, failure)
