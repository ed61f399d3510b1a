"""Operations on subscriptions, which any node can execute (PROTOCOL 6, 7.1, 7.2).

Every change is a compare-and-append to the subscription's log: it succeeds only if the log has not grown since the
state that the change is based on was read. The order of the Raft log thus decides between racing workers, even if they
use different nodes.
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
"""Maximum number of subscriptions in a cluster."""
MAX_EXPLICIT_LINKS = 10_000
"""Maximum number of explicit links per subscription. Every node keeps them in memory."""
MOST_TOLD = 1_000
"""Maximum number of streams handed to a worker at once. The remaining ones follow in later wakes."""
TRIES = 50
"""Maximum number of compare-and-append attempts for one operation."""

T = TypeVar("T")
Decide = Callable[[Known], tuple[Change | None, T]]
"""Function that computes the change to append, if any, and the result to return once it is committed.

It may raise ``SubscriptionError``.
"""


class Subscriptions:
    """Service that reads and modifies subscriptions.

    Every method may raise ``ClusterError`` or ``SubscriptionError``.
    """

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreams,
        subscribed: Subscribed,
        clock: Clock,
        random: Random,
        public_url: str = "",
    ) -> None:
        """Create the service.

        The random number generator must be cryptographically secure. ``public_url`` is the configured URL prefix of
        streams. If it is empty, each subscription uses the prefix that its creator saw.
        """
        self._public_url = public_url
        self._group = group
        self._streams = streams
        self.subscribed = subscribed
        self._clock = clock
        self._random = random
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def now_ms(self) -> int:
        """Return the cluster time in milliseconds."""
        return self._group.cluster_time_ms()

    def new_wake(self) -> str:
        """Generate an unguessable wake ID."""
        return f"w_{base64.urlsafe_b64encode(self._random.randbytes(12)).decode()}"

    def url_of(self, made: Made) -> str:
        """Return the URL prefix of streams for the workers of a subscription."""
        return self._public_url or made.url

    def _new_name(self) -> str:
        return self._random.randbytes(6).hex()

    # ---------------------------------------------------------------------------------------------------- lifecycle

    async def create(self, name: str, wanted: Wanted, url: str, owner: str | None) -> bool:
        """Create a subscription, unless it exists with the same spec. Return whether it is new (PROTOCOL 6.2)."""
        for _ in range(TRIES):
            known = await self.fresh(name)
            if known is not None and known.definition is not None:
                if known.definition.wanted != wanted:
                    what = (
                        f"subscription {name!r} already exists with a different configuration; "
                        "delete it or use another name"
                    )
                    raise SubscriptionError("SUBSCRIPTION_ALREADY_EXISTS", what)
                return False
            if known is None:
                if len(self.subscribed.by_name) >= MOST:
                    raise SubscriptionError(
                        "TOO_MANY_SUBSCRIPTIONS", f"cluster has reached its limit of {MOST} subscriptions"
                    )
                await self._streams.create(Create(LOGS + name, JSON, None, None, False, b"", None, owner=owner))
                continue
            made = Made(wanted, self._clock.wall_ms(), url, owner)
            if await self._write_all(known, made):
                await self.fresh(name)
                return True
        raise _too_busy()

    async def _write_all(self, known: Known, made: Made) -> bool:
        """Write the initial snapshot of a subscription. Return False if another writer appended to the log first."""
        # Read the offset before the first await. A later value could lie after the records of a concurrent create, and
        # this snapshot would then overwrite that subscription.
        offset = known.offset
        for change in model.whole(made, Lease(), await self._begin(made.wanted)):
            told = await self._streams.append(_append(known.log_path, change, offset))
            if not isinstance(told, Appended):
                return False
            offset = told.next_offset
        return True

    async def _begin(self, wanted: Wanted) -> dict[str, Link | None]:
        """Link every covered stream at its tail, so that only later appends count as pending work."""
        links: dict[str, Link | None] = {path: self._at_tail(path, explicit=True) for path in wanted.streams}
        if wanted.pattern is not None:
            async for path in self.subscribed.matching_paths(wanted.pattern):
                if path not in links:
                    links[path] = self._at_tail(path, explicit=False)
        return links

    def _at_tail(self, path: str, *, explicit: bool) -> Link:
        found = self._streams.lifetimes.here(path)
        return Link(found[0].id, found[1].tail, explicit) if isinstance(found, tuple) else Link(0, 0, explicit)

    async def delete(self, name: str) -> None:
        """Delete a subscription. Later requests of its workers fail with ``SUBSCRIPTION_NOT_FOUND``."""
        await self._streams.delete(Delete(LOGS + name))

    async def link(self, name: str, paths: Iterable[str]) -> None:
        """Link streams explicitly (PROTOCOL 6.4). A new link starts at the tail; an existing one keeps its cursor."""

        def decide(known: Known) -> tuple[Change | None, None]:
            links: dict[str, Link | None] = {}
            for path in paths:
                link = known.links.get(path)
                if path == known.settled.wanted.wake_stream:
                    raise SubscriptionError(
                        "INVALID_REQUEST", f"cannot link the wake stream {path!r}: each wake would trigger another one"
                    )
                if link is not None and link.explicit:
                    continue
                linked = self.linked(known, path) if self.subscribed.concerns(known, path) else None
                links[path] = self._at_tail(path, explicit=True) if linked is None else _named(link, linked)
            if len(known.explicit_paths) + len(links) > MAX_EXPLICIT_LINKS:
                why = (
                    f"a subscription can link at most {MAX_EXPLICIT_LINKS} streams explicitly; "
                    "use a pattern or another subscription"
                )
                raise SubscriptionError("INVALID_REQUEST", why)
            return Change(links=links) if links else None, None

        await self.change(name, decide, fresh=True)

    async def unlink(self, name: str, paths: Iterable[str]) -> None:
        """Remove explicit links. A stream that matches the pattern stays linked and keeps its cursor."""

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
        """Claim the pending work (PROTOCOL 7.2). A retry with the same idempotency key succeeds again.

        Returns:
            The lease, the pending streams, and the lease TTL in milliseconds.
        """
        wake_id = self.new_wake()

        def decide(known: Known) -> tuple[Change | None, tuple[Lease, list[Linked], int]]:
            wanted = known.settled.wanted
            if wanted.type != "pull-wake":
                raise SubscriptionError(
                    "INVALID_REQUEST", "cannot claim a webhook subscription; claims require type pull-wake"
                )
            pending, ttl_ms = self.subscribed.has_pending(known), wanted.lease_ttl_ms
            lease = leases.claimed(
                known.lease, worker, wake_id, self.now_ms(), ttl_ms, pending=pending, by=idempotency_key
            )
            return Change(lease=lease) if lease != known.lease else None, (lease, self.pending(known), ttl_ms)

        # Use a linearizable read, so that the pending work includes every append that completed before this claim.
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
        """Return the links that the acks advance. Acks for deleted streams or earlier offsets are ignored."""
        links: dict[str, Link | None] = {}
        for ack in acks:
            path = ack.path.strip("/")
            found = self._streams.lifetimes.here(path)
            if ack.offset == NEVER_ACKED or not isinstance(found, tuple):
                continue
            ref, meta = found
            if not self.subscribed.concerns(known, path):
                continue  # The stream was unlinked after the wake was delivered. The other acks still apply.
            try:
                offset = offsets.parse(ack.offset)
            except ValueError as error:
                raise SubscriptionError("INVALID_OFFSET", f"{path!r}: {error}") from None
            place = read.locate(self._group.view, ref, meta, offset)
            if place in (read.Place.INSIDE, read.Place.BEYOND_TAIL):
                raise SubscriptionError("INVALID_OFFSET", f"{path!r}: offset {offset} is not the end of an append")
            link = known.links.get(path)
            if place is read.Place.BOUNDARY and offset.position > done(link, ref, meta):
                links[path] = Link(ref.id, offset.position, link is not None and link.explicit)
        return links

    def all_done(self, known: Known, work: Iterable[Linked]) -> dict[str, Link | None]:
        """Return the links that acknowledge all of ``work``. A cursor that is already further ahead is unchanged."""
        links: dict[str, Link | None] = {}
        for path, _, _, _, then in work:
            link, found = known.links.get(path) or Link(0, 0), self._streams.lifetimes.here(path)
            if not isinstance(found, tuple) or found[0].id != then.stream or not self.subscribed.concerns(known, path):
                continue  # The stream was deleted, recreated or unlinked in the meantime.
            if link.stream != then.stream or link.acked < then.acked:
                links[path] = Link(then.stream, then.acked, link.explicit)
        return links

    # ---------------------------------------------------------------------------------------------------------- queries

    def pending(self, known: Known) -> list[Linked]:
        """Return up to ``MAX_STREAMS_PER_WAKE`` streams with pending work."""
        found: list[Linked] = []
        for path in list(known.pending):
            linked = self.linked(known, path)
            if linked.is_pending:
                found.append(linked)
            if len(found) == MOST_TOLD:
                break
        return found

    def linked(self, known: Known, path: str) -> Linked:
        """Return the subscription's progress in one stream."""
        found, link = self._streams.lifetimes.here(path), known.links.get(path)
        explicit = link is not None and link.explicit
        if not isinstance(found, tuple):
            return Linked(path, explicit, NEVER_ACKED, "", Link(0, 0, explicit))
        ref, meta = found
        acked = done(link, ref, meta)
        offset = str(meta.offset_at(acked)) if acked else NEVER_ACKED
        return Linked(path, explicit, offset, str(meta.tail_offset), Link(ref.id, meta.tail, explicit))

    async def all_linked(self, known: Known, most: int) -> list[Linked]:
        """Return up to ``limit`` linked streams, with explicit links first."""
        paths = list(islice(known.explicit_paths, most))
        found: list[Linked] = []
        for number, path in enumerate(paths, 1):
            found.append(self.linked(known, path))
            if number % SLICE == 0:
                await asyncio.sleep(0)
        pattern = known.settled.wanted.pattern
        if pattern is not None and len(found) < most:
            async for path in self.subscribed.matching_paths(pattern):
                if path not in known.explicit_paths and self.subscribed.concerns(known, path):
                    found.append(self.linked(known, path))
                    if len(found) == most:
                        break
        return found

    # ---------------------------------------------------------------------------------------------------------- changes

    async def change(self, name: str, decide: Decide[T], *, fresh: bool = False) -> T:
        """Append the change that ``decide`` computes from the current state, and return its result.

        Unless ``fresh`` is set, the first attempt optimistically uses the local state, which may be stale. If the
        append conflicts, or ``decide`` rejects the request or returns no change, the operation is retried after a
        linearizable read.
        """
        # Serialize the changes on this node. Otherwise, most concurrent attempts would conflict and be wasted.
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
            if known is None or known.definition is None:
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
                told = await self._streams.append(_append(known.log_path, change, at, by))
            except OutcomeUnknown:
                # The append may still commit, but only at this offset. Once the retry or any other append commits
                # there, it no longer can.
                perhaps = at, answer
                continue
            if isinstance(told, Appended):
                await self.subscribed.learn()
                return answer
        raise _too_busy()

    async def _is_written(self, known: Known, at: Offset, by: str) -> bool:
        page = await self._streams.read(known.log_path, at, fresh=False)
        return isinstance(page, Page) and bool(page.bodies) and model.decode(page.bodies[0])[0].by == by

    async def fresh(self, name: str) -> Known | None:
        """Return a subscription after a linearizable read, or None if it has no log. Its creation may be incomplete."""
        await self._streams.head(LOGS + name)
        await self.subscribed.learn()
        return self.subscribed.by_name.get(name)

    async def there(self, name: str) -> Known:
        """Return a fully created subscription after a linearizable read.

        Raises:
            SubscriptionError: The subscription does not exist.
        """
        known = await self.fresh(name)
        if known is None or known.definition is None:
            raise SubscriptionError("SUBSCRIPTION_NOT_FOUND", f"subscription {name!r} does not exist")
        return known


def _append(log: str, change: Change, at: Offset, by: str = "") -> Append:
    if by:
        change = Change(change.anew, change.made, change.lease, change.links, by)
    return Append(log, JSON, encode(change), False, None, None, at)


def _named(link: Link | None, linked: Linked) -> Link:
    """Convert a pattern match into an explicit link with the same cursor."""
    return Link(link.stream, link.acked, True) if link is not None else Link(linked.link.stream, 0, True)


def _too_busy() -> SubscriptionError:
    return SubscriptionError("CONFLICT", "too many concurrent changes to this subscription; retry the request")
