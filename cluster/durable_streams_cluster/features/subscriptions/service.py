"""What may be asked of subscriptions, of any node (PROTOCOL 6, 7.1, 7.2).

Whatever changes one is an append to its log, made only if nothing else was appended since what it was decided on: so
Raft's order decides between two workers, wherever they ask.
"""

import asyncio
import base64
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from random import Random
from typing import TypeVar
from weakref import WeakValueDictionary

from durable_streams_client.types import LeaseRef, StreamAck
from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import OutcomeUnknown
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.subscriptions import leases, model
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.index import LOGS, SLICE, Known, Subscribed, done
from durable_streams_cluster.features.subscriptions.leases import Lease
from durable_streams_cluster.features.subscriptions.model import NEVER_ACKED, Change, Link, Linked, Made, Wanted, encode
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.streams import offsets, read
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended

JSON = "application/json"
MOST = 10_000
"""Subscriptions."""
MOST_NAMED = 10_000
"""Streams that one names; all nodes keep them in memory."""
MOST_TOLD = 1_000
"""Streams that a worker is told of at a time; of the others when he has done these."""
TRIES = 50
"""So often somebody else may come first."""

T = TypeVar("T")
Decide = Callable[[Known], tuple[Change | None, T]]
"""Returns the change to append, if any, and the result to return once it is committed. May raise SubscriptionError."""


class Subscriptions:
    """Reads and changes subscriptions. Every method may raise ``ClusterError`` or ``SubscriptionError``."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreams,
        subscribed: Subscribed,
        clock: Clock,
        random: Random,
        public_url: str = "",
    ) -> None:
        """``random`` cannot be guessed. ``public_url``: of streams, if that was said; else as who asks sees them."""
        self._public_url = public_url
        self._group = group
        self._streams = streams
        self.subscribed = subscribed
        self._clock = clock
        self._random = random
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def now_ms(self) -> int:
        """Cluster time."""
        return self._group.cluster_time_ms()

    def new_wake(self) -> str:
        """The name of a wake."""
        return f"w_{base64.urlsafe_b64encode(self._random.randbytes(12)).decode()}"

    def url_of(self, made: Made) -> str:
        """What URLs of streams begin with for who works for a subscription."""
        return self._public_url or made.url

    def _new_name(self) -> str:
        return self._random.randbytes(6).hex()

    # ---------------------------------------------------------------------------------------- subscriptions themselves

    async def create(self, name: str, wanted: Wanted, url: str, owner: str | None) -> bool:
        """Make it, or find that it is there as asked; whether it is new (PROTOCOL 6.2)."""
        for _ in range(TRIES):
            known = await self.fresh(name)
            if known is not None and known.made is not None:
                if known.made.wanted != wanted:
                    what = f"there is another subscription {name!r}: delete it first, or choose another name"
                    raise SubscriptionError("SUBSCRIPTION_ALREADY_EXISTS", what)
                return False
            if known is None:
                if len(self.subscribed.by_name) >= MOST:
                    raise SubscriptionError("TOO_MANY_SUBSCRIPTIONS", f"there are {MOST} already")
                await self._streams.create(Create(LOGS + name, JSON, None, None, False, b"", None, owner=owner))
                continue
            made = Made(wanted, self._clock.wall_ms(), url, owner)
            if await self._write_all(known, made):
                await self.fresh(name)
                return True
        raise _too_busy()

    async def _write_all(self, known: Known, made: Made) -> bool:
        """Begin the log anew; False: somebody else wrote to it."""
        # Before anything is awaited: behind what another has made meanwhile, this one would take its place.
        offset = known.offset
        for change in model.whole(made, Lease(), await self._begin(made.wanted)):
            told = await self._streams.append(_append(known.log, change, offset))
            if not isinstance(told, Appended):
                return False
            offset = told.next_offset
        return True

    async def _begin(self, wanted: Wanted) -> dict[str, Link | None]:
        """All streams there are, as if all that they hold was done: only what comes from now on counts."""
        links: dict[str, Link | None] = {path: self._at_tail(path, explicit=True) for path in wanted.streams}
        if wanted.pattern is not None:
            async for path in self.subscribed.matching(wanted.pattern):
                if path not in links:
                    links[path] = self._at_tail(path, explicit=False)
        return links

    def _at_tail(self, path: str, *, explicit: bool) -> Link:
        found = self._streams.lifetimes.here(path)
        return Link(found[0].id, found[1].tail, explicit) if isinstance(found, tuple) else Link(0, 0, explicit)

    async def delete(self, name: str) -> None:
        """End it; who works on it finds that there is none."""
        await self._streams.delete(Delete(LOGS + name))

    async def link(self, name: str, paths: Iterable[str]) -> None:
        """Link streams by name, at their tail unless they are linked already (PROTOCOL 6.4)."""

        def decide(known: Known) -> tuple[Change | None, None]:
            links: dict[str, Link | None] = {}
            for path in paths:
                link = known.links.get(path)
                if path == known.settled.wanted.wake_stream:
                    raise SubscriptionError(
                        "INVALID_REQUEST", f"{path!r} is the wake stream: each wake would ask for more"
                    )
                if link is not None and link.explicit:
                    continue
                linked = self.linked(known, path) if self.subscribed.concerns(known, path) else None
                links[path] = self._at_tail(path, explicit=True) if linked is None else _named(link, linked)
            if len(known.named) + len(links) > MOST_NAMED:
                why = f"a subscription names at most {MOST_NAMED} streams: give it a pattern, or make another one"
                raise SubscriptionError("INVALID_REQUEST", why)
            return Change(links=links) if links else None, None

        await self.change(name, decide, fresh=True)

    async def unlink(self, name: str, paths: Iterable[str]) -> None:
        """Link streams by name no more; where the pattern fits, they stay linked by that."""

        def decide(known: Known) -> tuple[Change | None, None]:
            links: dict[str, Link | None] = {}
            for path in paths:
                link = known.links.get(path)
                if link is not None and link.explicit:
                    links[path] = Link(link.stream, link.acked) if self.subscribed.fits(known, path) else None
            return Change(links=links) if links else None, None

        await self.change(name, decide)

    # -------------------------------------------------------------------------------------------------------- workers

    async def claim(self, name: str, worker: str, idempotency_key: str) -> tuple[Lease, list[Linked], int]:
        """Take what there is to do: the lease, the streams, and how long it lasts (ms) (PROTOCOL 7.2).

        See ``leases.claimed`` for the idempotency key.
        """
        wake_id = self.new_wake()

        def decide(known: Known) -> tuple[Change | None, tuple[Lease, list[Linked], int]]:
            wanted = known.settled.wanted
            if wanted.type != "pull-wake":
                raise SubscriptionError("INVALID_REQUEST", "nobody claims what a webhook is told of")
            pending, ttl_ms = self.subscribed.has_pending(known), wanted.lease_ttl_ms
            lease = leases.claimed(
                known.lease, worker, wake_id, self.now_ms(), ttl_ms, pending=pending, by=idempotency_key
            )
            return Change(lease=lease) if lease != known.lease else None, (lease, self.pending(known), ttl_ms)

        # What was acknowledged to anybody before is among what there is to do.
        return await self.change(name, decide, fresh=True)

    async def ack(
        self, lease: LeaseRef, token_generation: int, acks: Sequence[StreamAck], idempotency_key: str, *, done: bool
    ) -> bool:
        """Acknowledge offsets, and renew or end the lease (PROTOCOL 7.1, 7.2).

        Returns:
            Whether the lease ended with work still pending. Until the next wake, a retry of that request succeeds.
        """

        def decide(known: Known) -> tuple[Change | None, bool]:
            if idempotency_key and known.lease.ended_by == idempotency_key:
                return None, self.subscribed.has_pending(known)
            for given in (token_generation, lease.generation):
                leases.check(known.lease, given, lease.wake_id)
            links = self._acked(known, acks)
            left = any(path not in links for path in known.pending) or any(map(self._has_more, links, links.values()))
            if done:
                return Change(lease=leases.over(known.lease, idempotency_key), links=links), left
            ttl_ms = known.settled.wanted.lease_ttl_ms
            return Change(lease=leases.heard(known.lease, self.now_ms(), ttl_ms, "webhook"), links=links), False

        return await self.change(lease.subscription, decide)

    def _has_more(self, path: str, link: Link | None) -> bool:
        found = self._streams.lifetimes.here(path)
        return isinstance(found, tuple) and done(link, *found) < found[1].tail

    def _acked(self, known: Known, acks: Sequence[StreamAck]) -> dict[str, Link | None]:
        """What is done now. Of what is gone meanwhile, and of what was done before, nothing need be said."""
        links: dict[str, Link | None] = {}
        for ack in acks:
            path = ack.path.strip("/")
            found = self._streams.lifetimes.here(path)
            if ack.offset == NEVER_ACKED or not isinstance(found, tuple):
                continue
            ref, meta = found
            if not self.subscribed.concerns(known, path):
                continue  # Unlinked since it was given out: what else is told of counts all the same.
            try:
                offset = offsets.parse(ack.offset)
            except ValueError as error:
                raise SubscriptionError("INVALID_OFFSET", f"{path!r}: {error}") from None
            place = read.locate(self._group.view, ref, meta, offset)
            if place in (read.Place.INSIDE, read.Place.BEYOND_TAIL):
                raise SubscriptionError("INVALID_OFFSET", f"{path!r}: no append ends at {offset}")
            link = known.links.get(path)
            if place is read.Place.BOUNDARY and offset.position > done(link, ref, meta):
                links[path] = Link(ref.id, offset.position, link is not None and link.explicit)
        return links

    def all_done(self, known: Known, work: Iterable[Linked]) -> dict[str, Link | None]:
        """What says that all of that is done, of which a worker was told; more may have been done since."""
        links: dict[str, Link | None] = {}
        for path, _, _, _, then in work:
            link, found = known.links.get(path) or Link(0, 0), self._streams.lifetimes.here(path)
            if not isinstance(found, tuple) or found[0].id != then.stream or not self.subscribed.concerns(known, path):
                continue  # It is another one now.
            if link.stream != then.stream or link.acked < then.acked:
                links[path] = Link(then.stream, then.acked, link.explicit)
        return links

    # ---------------------------------------------------------------------------------------------------- what is known

    def pending(self, known: Known) -> list[Linked]:
        """What there is to do, as much as one worker is told of."""
        found: list[Linked] = []
        for path in list(known.pending):
            linked = self.linked(known, path)
            if linked.is_pending:
                found.append(linked)
            if len(found) == MOST_TOLD:
                break
        return found

    def linked(self, known: Known, path: str) -> Linked:
        """A stream, and how much of it is done."""
        found, link = self._streams.lifetimes.here(path), known.links.get(path)
        explicit = link is not None and link.explicit
        if not isinstance(found, tuple):
            return Linked(path, explicit, NEVER_ACKED, "", Link(0, 0, explicit))
        ref, meta = found
        acked = done(link, ref, meta)
        offset = str(meta.offset_at(acked)) if acked else NEVER_ACKED
        return Linked(path, explicit, offset, str(meta.tail_offset), Link(ref.id, meta.tail, explicit))

    async def all_linked(self, known: Known, most: int) -> list[Linked]:
        """Streams that are linked, at most so many."""
        paths = list(islice(known.named, most))
        found: list[Linked] = []
        for number, path in enumerate(paths, 1):
            found.append(self.linked(known, path))
            if number % SLICE == 0:
                await asyncio.sleep(0)
        pattern = known.settled.wanted.pattern
        if pattern is not None and len(found) < most:
            async for path in self.subscribed.matching(pattern):
                if path not in known.named and self.subscribed.concerns(known, path):
                    found.append(self.linked(known, path))
                    if len(found) == most:
                        break
        return found

    # ---------------------------------------------------------------------------------------------------------- changes

    async def change(self, name: str, decide: Decide[T], *, fresh: bool = False) -> T:
        """Write down what ``decide`` says of the subscription as it is, and return what that answers.

        Unless ``fresh``, it is tried first with what is known here, which may be old: then another append came before,
        or it is refused, and decided anew.
        """
        # Those who ask here wait for each other: else most of what they decide is in vain.
        turn = self._turns.get(name)
        if turn is None:
            turn = self._turns[name] = asyncio.Lock()
        async with turn:
            return await self._change(name, decide, fresh=fresh)

    async def _change(self, name: str, decide: Decide[T], *, fresh: bool) -> T:
        by = self._new_name()
        perhaps: tuple[Offset, T] | None = None
        for _ in range(TRIES):
            known = await self.there(name) if fresh else self.subscribed.by_name.get(name)
            was_fresh, fresh = fresh, True
            if known is None or known.made is None:
                continue
            if perhaps is not None and await self._is_written(known, perhaps[0], by):
                return perhaps[1]
            try:
                change, answer = decide(known)
            except SubscriptionError:
                if was_fresh:
                    raise
                continue
            if change is None:
                if was_fresh:
                    return answer
                continue
            at = known.offset
            try:
                told = await self._streams.append(_append(known.log, change, at, by))
            except OutcomeUnknown:
                # It may still come, but only here: if another append does first, or this one again, it never will.
                perhaps = at, answer
                continue
            if isinstance(told, Appended):
                await self.subscribed.learn()
                return answer
        raise _too_busy()

    async def _is_written(self, known: Known, at: Offset, by: str) -> bool:
        page = await self._streams.read(known.log, at, fresh=False)
        return isinstance(page, Page) and bool(page.bodies) and model.decode(page.bodies[0])[0].by == by

    async def fresh(self, name: str) -> Known | None:
        """The subscription, as new as anything that anybody was told before; perhaps it is not there yet."""
        await self._streams.head(LOGS + name)
        await self.subscribed.learn()
        return self.subscribed.by_name.get(name)

    async def there(self, name: str) -> Known:
        """The same. Raises SubscriptionError: there is none."""
        known = await self.fresh(name)
        if known is None or known.made is None:
            raise SubscriptionError("SUBSCRIPTION_NOT_FOUND", f"there is no subscription {name!r}")
        return known


def _append(log: str, change: Change, at: Offset, by: str = "") -> Append:
    if by:
        change = Change(change.anew, change.made, change.lease, change.links, by)
    return Append(log, JSON, encode(change), False, None, None, at)


def _named(link: Link | None, linked: Linked) -> Link:
    """The same place in a stream that the pattern has found."""
    return Link(link.stream, link.acked, True) if link is not None else Link(linked.link.stream, 0, True)


def _too_busy() -> SubscriptionError:
    return SubscriptionError("CONFLICT", "too many others change it at the same time; try again")
