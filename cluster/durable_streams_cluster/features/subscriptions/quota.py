"""Limits on the number of subscriptions and explicit links.

The limits apply to all shards together. They are approximate: a node does not see the additions that other nodes of its
shard have in flight, and a shard that does not respond counts as empty.
"""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.index import SubscriptionIndex
from durable_streams_cluster.features.subscriptions.shard_calls import gather_or_cancel, other_shards

MAX_SUBSCRIPTIONS = 10_000
"""Maximum number of subscriptions in a cluster."""
MAX_SUBSCRIPTIONS_PER_OWNER = 1_000
"""Maximum number of subscriptions of one principal, so that none can use up the cluster's limit."""
MAX_EXPLICIT_LINKS_PER_OWNER = 50_000
"""Maximum number of explicit links in all subscriptions of one principal."""
USAGE_TIMEOUT_S = 1.0


class _Usage(NamedTuple):
    """The subscriptions of all owners, and the subscriptions and explicit links of one."""

    total: int
    subscriptions: int
    links: int


class _GetUsage(msgspec.Struct, frozen=True):
    owner: str | None


USAGE = Method("subscriptions.usage", _GetUsage, _Usage)


class SubscriptionQuota:
    """Admission of new subscriptions and explicit links."""

    def __init__(self, shards: ShardCalls, index: SubscriptionIndex) -> None:
        self._shards = shards
        self._index = index
        self._creates_in_flight: Counter[str | None] = Counter()
        self._links_in_flight: Counter[str | None] = Counter()
        """Subscriptions and explicit links that this node is adding, by owner. They count against the limits."""
        shards.serve(USAGE, self._serve_usage)

    @asynccontextmanager
    async def reserve(self, owner: str | None, *, subscriptions: int = 0, links: int = 0) -> AsyncIterator[None]:
        """Check additions against the limits of the cluster and the owner, and count them until they are indexed."""
        local = self._local_usage(owner)
        _check(local, owner, subscriptions, links)
        # Reserve before asking the other shards. Of two concurrent additions, at least one then sees the other.
        self._creates_in_flight += Counter({owner: subscriptions})
        self._links_in_flight += Counter({owner: links})
        try:
            remote = await gather_or_cancel(self._remote_usage(shard, owner) for shard in other_shards(self._shards))
            _check(_Usage(*map(sum, zip(local, *remote, strict=True))), owner, subscriptions, links)
            yield
        finally:
            self._creates_in_flight -= Counter({owner: subscriptions})
            self._links_in_flight -= Counter({owner: links})

    def _local_usage(self, owner: str | None) -> _Usage:
        total = len(self._index.by_name) + self._creates_in_flight.total()
        if owner is None:
            return _Usage(total, 0, 0)
        owned = self._index.by_owner.get(owner, {}).values()
        links = sum(len(subscription.explicit_paths) for subscription in owned)
        return _Usage(total, len(owned) + self._creates_in_flight[owner], links + self._links_in_flight[owner])

    async def _remote_usage(self, shard: int, owner: str | None) -> _Usage:
        try:
            return await self._shards.call(shard, USAGE, _GetUsage(owner), timeout_s=USAGE_TIMEOUT_S)
        except ClusterError:
            return _Usage(0, 0, 0)

    async def _serve_usage(self, request: _GetUsage) -> _Usage:
        return self._local_usage(request.owner)


def _check(usage: _Usage, owner: str | None, subscriptions: int, links: int) -> None:
    if subscriptions and usage.total >= MAX_SUBSCRIPTIONS:
        message = f"cluster has reached its limit of {MAX_SUBSCRIPTIONS} subscriptions"
        raise SubscriptionError("TOO_MANY_SUBSCRIPTIONS", message)
    if owner is None:
        return
    if subscriptions and usage.subscriptions >= MAX_SUBSCRIPTIONS_PER_OWNER:
        message = f"the owner has reached its limit of {MAX_SUBSCRIPTIONS_PER_OWNER} subscriptions"
        raise SubscriptionError("TOO_MANY_SUBSCRIPTIONS", message)
    if links and usage.links + links > MAX_EXPLICIT_LINKS_PER_OWNER:
        message = f"an owner can link at most {MAX_EXPLICIT_LINKS_PER_OWNER} streams explicitly; use patterns"
        raise SubscriptionError("INVALID_REQUEST", message)
