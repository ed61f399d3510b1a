"""Helpers for the parts of subscriptions that span shards."""

import asyncio
from collections.abc import Awaitable, Iterable
from itertools import count

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_proto.slots import SlotMap

CALL_TIMEOUT_S = 10.0


def other_shards(shards: ShardCalls) -> list[int]:
    """Return the numbers of all shards except this node's."""
    return [shard for shard in range(shards.slots.shard_count) if shard != shards.shard]


def path_on_shard(slots: SlotMap, shard: int, name: str) -> str:
    """Return a reserved path that belongs to ``shard``. So does every path under its ``/-/``."""
    paths = (f"{RESERVED_PREFIX}{name}/{number}" for number in count())
    return next(path for path in paths if slots.shard_of(path) == shard)


async def query[Request, Response](
    shards: ShardCalls,
    shard: int,
    method: Method[Request, Response],
    request: Request,
    timeout_s: float = CALL_TIMEOUT_S,
) -> Response:
    """Call a method that changes nothing, so that a lost response is ``Unavailable`` instead of ``OutcomeUnknown``."""
    try:
        return await shards.call(shard, method, request, timeout_s=timeout_s)
    except OutcomeUnknown as error:
        raise Unavailable(f"shard {shard} did not respond: {error}") from error


async def gather_or_cancel[T](awaitables: Iterable[Awaitable[T]]) -> list[T]:
    """Await everything concurrently. On the first error, cancel the rest and raise it."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        return await asyncio.gather(*tasks) if tasks else []
    finally:
        for task in tasks:
            task.cancel()
