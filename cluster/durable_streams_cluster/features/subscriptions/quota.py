"""Limits on subscriptions, on their explicit links, and on the overlap of their patterns.

A pattern keeps a cursor or a pending entry for each stream that it matches, including streams that are created later.
A limit on those entries would have to drop work, and any tenant could reach it in a subscription that covers all
tenants. The limit is therefore on the number of an owner's patterns that can match one stream. It is checked once, at
creation, and makes the entries proportional to the number of streams, which has its own quota.

The limits apply to all shards together. They are approximate: a node does not see the additions that other nodes of its
shard have in flight, and a shard that does not respond counts as empty.
"""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from typing import NamedTuple

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex
from durable_streams_cluster.features.subscriptions.indexed import IndexedSubscription
from durable_streams_cluster.features.subscriptions.pacer import Pacer
from durable_streams_cluster.features.subscriptions.patterns import Pattern, count_overlap
from durable_streams_cluster.features.subscriptions.shard_calls import gather_or_cancel, other_shards

MAX_SUBSCRIPTIONS = 10_000
"""Maximum number of subscriptions in a cluster."""
MAX_SUBSCRIPTIONS_PER_OWNER = 1_000
"""Maximum number of subscriptions of one owner, so that none can use up the cluster's limit."""
MAX_EXPLICIT_LINKS_PER_OWNER = 50_000
"""Maximum number of explicit links in all subscriptions of one owner."""
MAX_EXPLICIT_PATH_BYTES_PER_OWNER = 8 * MIB
"""Maximum total size of their paths. A path in a subscription's spec counts twice, because it is stored twice."""
MAX_OVERLAPPING_PATTERNS = 16
"""Maximum number of one owner's patterns with wildcards that can match the same stream. Admins may exceed it."""
USAGE_TIMEOUT_S = 1.0


class Addition(NamedTuple):
    """The additions of one request to an owner's subscriptions."""

    subscriptions: int = 0
    links: int = 0
    path_bytes: int = 0
    pattern: str | None = None
    """The pattern of a new subscription, unless it is exempt from ``MAX_OVERLAPPING_PATTERNS``."""


class _Usage(NamedTuple):
    """The subscriptions of all owners, and the usage of one."""

    total: int = 0
    subscriptions: int = 0
    links: int = 0
    path_bytes: int = 0
    overlap: int = 0
    """An upper bound on the number of the owner's patterns that match one path together with the new pattern."""


class _GetUsage(EncodedStruct, frozen=True):
    owner: str | None
    pattern: str | None


USAGE = Method("subscriptions.usage", _GetUsage, _Usage)


class SubscriptionQuota:
    """Admission of new subscriptions and explicit links."""

    def __init__(self, shards: ShardCalls, index: SubscriptionIndex, pacer: Pacer, registry: LimitRegistry) -> None:
        self._shards = shards
        self._index = index
        self._pacer = pacer
        self._in_flight: dict[str | None, list[Addition]] = {}
        """The additions that this node is writing, by owner. They count against the limits."""
        self._registry = registry
        registry.declare(Limit.OVERLAPPING_PATTERNS, MAX_OVERLAPPING_PATTERNS)  # Only a new pattern has an overlap.
        registry.register(Limit.SUBSCRIPTIONS, lambda: Usage(len(index.by_name), MAX_SUBSCRIPTIONS))
        self._register_per_owner(Limit.SUBSCRIPTIONS_PER_OWNER, MAX_SUBSCRIPTIONS_PER_OWNER, lambda _: 1)
        self._register_per_owner(
            Limit.LINKED_STREAMS, MAX_EXPLICIT_LINKS_PER_OWNER, lambda each: len(each.explicit_paths)
        )
        self._register_per_owner(
            Limit.LINKED_PATH_BYTES, MAX_EXPLICIT_PATH_BYTES_PER_OWNER, lambda each: each.explicit_path_bytes
        )
        shards.serve(USAGE, self._serve_usage)

    def _register_per_owner(self, limit: Limit, capacity: int, use_of: Callable[[IndexedSubscription], int]) -> None:
        """Register a limit whose use is that of the fullest owner on this shard."""

        def measure() -> Usage:
            owners = (owned for owner, owned in self._index.by_owner.items() if owner is not None)
            return Usage(max((sum(map(use_of, owned.values())) for owned in owners), default=0), capacity)

        self._registry.register(limit, measure)

    @asynccontextmanager
    async def reserve(self, owner: str | None, addition: Addition) -> AsyncIterator[None]:
        """Check an addition against the limits of the cluster and the owner, and count it until it is indexed."""
        request = _GetUsage(owner, addition.pattern)
        local = await self._serve_usage(request)
        _check(local, owner, addition, self._registry)
        # Reserve before asking the other shards. Of two concurrent additions, at least one then sees the other.
        self._in_flight.setdefault(owner, []).append(addition)
        try:
            remote = await gather_or_cancel(self._remote_usage(shard, request) for shard in other_shards(self._shards))
            _check(_Usage(*map(sum, zip(local, *remote, strict=True))), owner, addition, self._registry)
            yield
        finally:
            self._in_flight[owner].remove(addition)
            if not self._in_flight[owner]:
                del self._in_flight[owner]

    async def _remote_usage(self, shard: int, request: _GetUsage) -> _Usage:
        try:
            return await self._shards.call(shard, USAGE, request, timeout_s=USAGE_TIMEOUT_S)
        except ClusterError:
            return _Usage()

    async def _serve_usage(self, request: _GetUsage) -> _Usage:
        if request.owner is not None:
            await self._index.catch_up_owner(request.owner)  # After a restart, the index may still be loading.
            await self._pacer.acquire(request.owner, len(self._index.by_owner.get(request.owner, ())) // 4)
        creates = sum(addition.subscriptions for additions in self._in_flight.values() for addition in additions)
        total = len(self._index.by_name) + creates
        if request.owner is None:
            return _Usage(total)
        owned = self._index.by_owner.get(request.owner, {}).values()
        additions = self._in_flight.get(request.owner, [])
        return _Usage(
            total,
            len(owned) + sum(each.subscriptions for each in additions),
            sum(len(each.explicit_paths) for each in owned) + sum(each.links for each in additions),
            sum(each.explicit_path_bytes for each in owned) + sum(each.path_bytes for each in additions),
            _count_overlap(Pattern(request.pattern), owned, additions) if request.pattern is not None else 0,
        )


def _count_overlap(pattern: Pattern, owned: Collection[IndexedSubscription], additions: list[Addition]) -> int:
    if pattern.first_wildcard is None:
        return 0  # It costs no more than an explicit link.
    others = [each.pattern for each in owned if each.pattern is not None]
    others += [Pattern(each.pattern) for each in additions if each.pattern is not None]
    overlapping = (other for other in others if other.first_wildcard is not None and other.may_overlap(pattern))
    # An interrupted creation keeps its cursors, but has not stored its pattern.
    incomplete = sum(each.definition is None and bool(each.links) for each in owned)
    return count_overlap(overlapping) + incomplete


def _check(usage: _Usage, owner: str | None, addition: Addition, registry: LimitRegistry) -> None:
    if addition.subscriptions and usage.total >= MAX_SUBSCRIPTIONS:
        message = f"cluster has reached its limit of {MAX_SUBSCRIPTIONS} subscriptions"
        raise _reject(Limit.SUBSCRIPTIONS, "TOO_MANY_SUBSCRIPTIONS", message, registry)
    if owner is None:
        return
    if addition.subscriptions and usage.subscriptions >= MAX_SUBSCRIPTIONS_PER_OWNER:
        message = f"the owner has reached its limit of {MAX_SUBSCRIPTIONS_PER_OWNER} subscriptions"
        raise _reject(Limit.SUBSCRIPTIONS_PER_OWNER, "TOO_MANY_SUBSCRIPTIONS", message, registry)
    # The completion of an interrupted creation is already counted.
    if usage.overlap + addition.subscriptions > MAX_OVERLAPPING_PATTERNS:
        message = (
            f"the owner has reached its limit of {MAX_OVERLAPPING_PATTERNS} subscriptions whose patterns can match "
            "the same stream; use a narrower pattern, delete a subscription, or create this one with the admin scope"
        )
        raise _reject(Limit.OVERLAPPING_PATTERNS, "TOO_MANY_SUBSCRIPTIONS", message, registry)
    if addition.links and usage.links + addition.links > MAX_EXPLICIT_LINKS_PER_OWNER:
        message = f"an owner can link at most {MAX_EXPLICIT_LINKS_PER_OWNER} streams explicitly; use patterns"
        raise _reject(Limit.LINKED_STREAMS, "INVALID_REQUEST", message, registry)
    if addition.links and usage.path_bytes + addition.path_bytes > MAX_EXPLICIT_PATH_BYTES_PER_OWNER:
        message = (
            f"the paths that an owner links explicitly can have at most {MAX_EXPLICIT_PATH_BYTES_PER_OWNER} bytes "
            "in total; use patterns"
        )
        raise _reject(Limit.LINKED_PATH_BYTES, "INVALID_REQUEST", message, registry)


def _reject(limit: Limit, code: str, message: str, registry: LimitRegistry) -> SubscriptionError:
    """Count a rejection, and return an error that names the limit as ``Overloaded`` does."""
    registry.rejections[limit] += 1
    return SubscriptionError(code, f"{message} (limit: {limit.label})", limit=limit.label)
