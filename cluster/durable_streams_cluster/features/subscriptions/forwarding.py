"""The subscription API of a sharded cluster, which forwards each request to the shard of the subscription's log.

Requests carry the caller's principal. The shard that executes a request validates and authorizes it.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any, Generic, TypeVar

import msgspec

from durable_streams_client.types import (
    LeaseGrant,
    LeaseRef,
    OnBehalfOf,
    SigningKey,
    StreamAck,
    SubscriptionInfo,
    SubscriptionSpec,
)
from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.features.subscriptions import validation
from durable_streams_cluster.features.subscriptions.errors import SubscriptionError
from durable_streams_cluster.features.subscriptions.index import LOG_PREFIX
from durable_streams_cluster.features.subscriptions.interface import SubscriptionApi
from durable_streams_cluster.features.subscriptions.shard_calls import gather_or_cancel, query

FORWARD_TIMEOUT_S = 60.0
"""Long enough to create a subscription whose pattern matches hundreds of thousands of streams."""

A = TypeVar("A")
T = TypeVar("T")


class _Rejection(msgspec.Struct, frozen=True):
    """The fields of a ``SubscriptionError``."""

    code: str
    message: str
    holder: str | None
    generation: int | None


class _Reply(msgspec.Struct, Generic[T], frozen=True):
    """Either the result of an operation, as the only item of ``results``, or its rejection."""

    results: list[T]
    rejection: _Rejection | None = None

    def unwrap(self) -> T:
        """Return the result, or raise the rejection."""
        if (error := self.rejection) is not None:
            raise SubscriptionError(error.code, error.message, holder=error.holder, generation=error.generation)
        return self.results[0]


# Each request is the tuple of the operation's arguments.
CREATE = Method(
    "subscriptions.create", tuple[str, SubscriptionSpec, OnBehalfOf, str], _Reply[tuple[SubscriptionInfo, bool]]
)
GET = Method("subscriptions.get", tuple[str, OnBehalfOf], _Reply[SubscriptionInfo])
LIST = Method("subscriptions.list", tuple[OnBehalfOf], _Reply[list[SubscriptionInfo]])
DELETE = Method("subscriptions.delete", tuple[str, OnBehalfOf], _Reply[None])
LINK = Method("subscriptions.link", tuple[str, list[str], OnBehalfOf], _Reply[None])
UNLINK = Method("subscriptions.unlink", tuple[str, list[str], OnBehalfOf], _Reply[None])
CLAIM = Method("subscriptions.claim", tuple[str, str, OnBehalfOf, str], _Reply[LeaseGrant])
ACK = Method("subscriptions.ack", tuple[LeaseRef, list[StreamAck], str, bool], _Reply[bool])
VERIFY_TOKEN = Method("subscriptions.verify-token", tuple[str, str], _Reply[None])


class ShardedSubscriptions:
    """Implementation of ``SubscriptionApi`` over all shards. It also serves the requests that others forward here."""

    def __init__(self, local: SubscriptionApi, shards: ShardCalls, max_path_bytes: int) -> None:
        self._local = local
        self._shards = shards
        self._max_path_bytes = max_path_bytes
        shards.serve(CREATE, partial(_execute, local.create))
        shards.serve(GET, partial(_execute, local.get))
        shards.serve(LIST, partial(_execute, local.list_all))
        shards.serve(DELETE, partial(_execute, local.delete))
        shards.serve(LINK, partial(_execute, local.link))
        shards.serve(UNLINK, partial(_execute, local.unlink))
        shards.serve(CLAIM, partial(_execute, local.claim))
        shards.serve(ACK, partial(_execute, self._ack_locally))
        shards.serve(VERIFY_TOKEN, partial(_execute, local.verify_token))

    async def create(
        self, name: str, spec: SubscriptionSpec, principal: OnBehalfOf, base_url: str
    ) -> tuple[SubscriptionInfo, bool]:
        """Forward the creation."""
        spec = replace(spec, lease_ttl_ms=_clamp_to_int64(spec.lease_ttl_ms))
        return await self._write(name, CREATE, (name, spec, principal, base_url))

    async def get(self, name: str, principal: OnBehalfOf) -> SubscriptionInfo:
        """Forward the read."""
        return await self._read(self._shard_of(name), GET, (name, principal))

    async def list_all(self, principal: OnBehalfOf) -> list[SubscriptionInfo]:
        """Merge the listings of all shards. Raises ``Unavailable`` unless every shard responds."""
        shards = range(self._shards.slots.shard_count)
        listings = await gather_or_cancel(self._read(shard, LIST, (principal,)) for shard in shards)
        return sorted(chain.from_iterable(listings), key=lambda info: info.id)

    async def delete(self, name: str, principal: OnBehalfOf) -> None:
        """Forward the deletion."""
        await self._write(name, DELETE, (name, principal))

    async def link(self, name: str, paths: Sequence[str], principal: OnBehalfOf) -> None:
        """Forward the new links."""
        await self._write(name, LINK, (name, list(paths), principal))

    async def unlink(self, name: str, paths: Sequence[str], principal: OnBehalfOf) -> None:
        """Forward the removal of links."""
        await self._write(name, UNLINK, (name, list(paths), principal))

    async def claim(self, name: str, worker: str, principal: OnBehalfOf, idempotency_key: str) -> LeaseGrant:
        """Forward the claim."""
        return await self._write(name, CLAIM, (name, worker, principal, idempotency_key))

    async def ack(self, lease: LeaseRef, acks: Sequence[StreamAck], idempotency_key: str, *, done: bool) -> bool:
        """Forward the acknowledgements."""
        lease = replace(lease, generation=_clamp_to_int64(lease.generation))
        return await self._write(lease.subscription, ACK, (lease, list(acks), idempotency_key, done))

    async def release(self, lease: LeaseRef, idempotency_key: str) -> None:
        """Forward the release."""
        await self.ack(lease, (), idempotency_key, done=True)

    async def verify_token(self, name: str, token: str) -> None:
        """Forward the check."""
        await self._read(self._shard_of(name), VERIFY_TOKEN, (name, token))

    async def signing_keys(self) -> list[SigningKey]:
        """Return the published keys, which all shards share."""
        return await self._local.signing_keys()

    async def _ack_locally(self, lease: LeaseRef, acks: list[StreamAck], idempotency_key: str, done: bool) -> bool:
        return await self._local.ack(lease, acks, idempotency_key, done=done)

    def _shard_of(self, name: str) -> int:
        try:
            validation.check_name(name, self._max_path_bytes)
        except SubscriptionError:
            return self._shards.shard  # It rejects the request as a single shard would.
        return self._shards.slots.shard_of(LOG_PREFIX + name)

    async def _read(self, shard: int, method: Method[A, _Reply[T]], arguments: A) -> T:
        return (await query(self._shards, shard, method, arguments, FORWARD_TIMEOUT_S)).unwrap()

    async def _write(self, name: str, method: Method[A, _Reply[T]], arguments: A) -> T:
        return (await self._shards.call(self._shard_of(name), method, arguments, timeout_s=FORWARD_TIMEOUT_S)).unwrap()


async def _execute(operation: Callable[..., Awaitable[T]], arguments: tuple[Any, ...]) -> _Reply[T]:
    try:
        return _Reply([await operation(*arguments)])
    except SubscriptionError as error:
        return _Reply([], _Rejection(error.code, str(error), error.holder, error.generation))


def _clamp_to_int64(number: int) -> int:
    """Make a number from a JSON request fit the link's encoding. An invalid number stays invalid."""
    return max(-(2**63), min(number, 2**63 - 1))
