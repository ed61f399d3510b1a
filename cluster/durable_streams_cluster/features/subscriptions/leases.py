"""Who may work on what a subscription has to do, as a value (PROTOCOL 7.3). Pure.

There is one wake at a time. It begins with a new generation; somebody is told of it, by a webhook or in a stream, until
one takes it; and it ends when the work is done, is given back, or nobody was heard of for too long. Each step is
written to the subscription's log, and only if nothing else was meanwhile: so of two who take a wake, one does.

Times are cluster time, in milliseconds.
"""

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.features.subscriptions.errors import SubscriptionError

FIRST_RETRY_MS, LAST_RETRY_MS = 1_000, 60_000
"""PROTOCOL 7.1."""
JITTER = 0.2
LONGEST_SILENCE_MS = 600_000
"""Where nobody takes a wake, it is told again after a lease's time, then twice as long, up to this."""


class Wake(msgspec.Struct, frozen=True, omit_defaults=True):
    """Somebody is to work, or does."""

    id: str
    due_ms: int
    """When somebody is told of it, if nobody took it; else when that one is given up."""
    holder: str | None = None
    """Who took it."""
    tries: int = 0
    """How often somebody was told before."""
    by: str = ""
    """The request that took it."""


class Lease(msgspec.Struct, frozen=True, omit_defaults=True):
    """All that changes of a subscription, but for what it has read."""

    generation: int = 0
    """Of the newest wake."""
    wake: Wake | None = None
    """None: nobody works, and nobody was told to."""
    failing: bool = False
    """The last one who was to be told could not be."""
    ended_by: str = ""
    """The request that ended the last wake."""


def woken(lease: Lease, wake_id: str, now_ms: int) -> Lease:
    """There is something to do, and nobody does it: a wake begins."""
    assert lease.wake is None
    return Lease(lease.generation + 1, Wake(wake_id, now_ms))


def claimed(lease: Lease, worker: str, wake_id: str, now_ms: int, ttl_ms: int, *, pending: bool, by: str) -> Lease:
    """A worker wants to do it (PROTOCOL 7.2); ``wake_id`` is for the wake that begins if there is none.

    ``by``: names his request. Was it granted before, and is made again because nobody told him, it is granted still.
    """
    wake = lease.wake
    if wake is not None and wake.holder is not None and now_ms < wake.due_ms:
        if by and wake.by == by:
            return replace(lease, wake=replace(wake, due_ms=now_ms + ttl_ms))  # He begins only now.
        raise SubscriptionError(
            "ALREADY_CLAIMED", f"{wake.holder!r} works on it", holder=wake.holder, generation=lease.generation
        )
    if not pending:
        raise SubscriptionError("NO_PENDING_WORK", "there is nothing to do")
    if wake is None or wake.holder is not None:
        return Lease(lease.generation + 1, Wake(wake_id, now_ms + ttl_ms, worker, by=by))
    return Lease(lease.generation, replace(wake, holder=worker, due_ms=now_ms + ttl_ms, by=by))


def check(lease: Lease, generation: int, wake_id: str) -> Wake:
    """Return the wake that a worker refers to. Raises ``FENCED`` if it has ended (PROTOCOL 7.3)."""
    wake = lease.wake
    if wake is None or (lease.generation, wake.id) != (generation, wake_id):
        raise SubscriptionError("FENCED", "this wake is over", generation=lease.generation)
    return wake


def heard(lease: Lease, now_ms: int, ttl_ms: int, worker: str) -> Lease:
    """Somebody is at work: he has as much time again. It is ``worker``, if nobody had taken it."""
    assert lease.wake is not None
    wake = replace(lease.wake, holder=lease.wake.holder or worker, due_ms=now_ms + ttl_ms, tries=0)
    return Lease(lease.generation, wake)


def over(lease: Lease, by: str = "") -> Lease:
    """It is done, given back, or given up. ``by``: names the request, if it was one."""
    return Lease(lease.generation, ended_by=by)


def failed(lease: Lease, now_ms: int, luck: float, wake_id: str | None = None) -> Lease:
    """Nobody could be told; the next try waits longer.

    Args:
        lease: With a wake that nobody took.
        now_ms: Cluster time.
        luck: From 0 to 1, at random.
        wake_id: Of another wake that takes its place: who was told of this one may be at work, and was silent for too
            long.
    """
    wake = lease.wake
    assert wake is not None
    wait_ms = min(FIRST_RETRY_MS << min(wake.tries, 16), LAST_RETRY_MS) * (1 + JITTER * (2 * luck - 1))
    generation = lease.generation + (wake_id is not None)
    return Lease(generation, Wake(wake_id or wake.id, now_ms + int(wait_ms), None, wake.tries + 1), failing=True)


def anew(lease: Lease, wake_id: str) -> Lease:
    """Another wake takes the place of one that somebody may have been told of, or not: his word counts no more."""
    assert lease.wake is not None
    return replace(lease, generation=lease.generation + 1, wake=replace(lease.wake, id=wake_id))


def told_again(lease: Lease, now_ms: int) -> Lease:
    """Nobody took what stands in the wake stream: another event follows."""
    assert lease.wake is not None
    return replace(lease, wake=replace(lease.wake, tries=lease.wake.tries + 1, due_ms=now_ms))


def patience_ms(wake: Wake, ttl_ms: int) -> int:
    """For so long nobody need take an event of the wake stream."""
    return min(ttl_ms << min(wake.tries, 16), max(LONGEST_SILENCE_MS, ttl_ms))
