"""Coordination of the checkpoints of all shards, so that together they form one consistent backup.

See docs/design/cross-shard.md#backup-holds for the protocol and the reason why it is consistent.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol

from durable_streams_client.errors import AdminError

MAX_ATTEMPTS = 3
RETRY_INTERVAL_S = 2.0
"""The pause between attempts. It lets deferred forks proceed, and the nodes delete the discarded checkpoints."""

_CHECK_SHARDS_HINT = "Next step: if a shard is unavailable, find the cause with durable-streams admin status"


class ShardOperations[C](Protocol):
    """The operations of a backup on one shard. Each ends in bounded time, and raises ``AdminError`` if it fails."""

    async def hold(self, shard: int, hold_id: str) -> int:
        """Commit a hold, and return the shard's cluster time at which it began, in milliseconds."""
        ...

    async def checkpoint(self, shard: int) -> C:
        """Create a checkpoint of one member's store after a read barrier."""
        ...

    async def release(self, shard: int, hold_id: str, since_ms: int | None) -> bool:
        """End a hold, and return whether it lasted since ``since_ms``. None means that ``hold`` failed."""
        ...

    async def discard(self, checkpoint: C) -> None:
        """Delete a checkpoint that will not be used. This never fails."""
        ...


class CheckpointCoordinator[C]:
    """The coordinator of one backup's checkpoints. It may stop at any point, because leaders expire its holds."""

    def __init__(self, operations: ShardOperations[C], shard_count: int, backup_id: str) -> None:
        """Create a coordinator. ``backup_id`` must differ from that of every other coordinator."""
        self._operations = operations
        self._shards = range(shard_count)
        self._backup_id = backup_id

    async def take_checkpoints(self) -> list[C]:
        """Return one checkpoint per shard, all taken while every shard was held.

        Raises:
            AdminError: A shard cannot be held, or every attempt failed.
        """
        problem = ""
        for attempt in range(MAX_ATTEMPTS):
            if attempt:
                await asyncio.sleep(RETRY_INTERVAL_S)
            # A delayed Release of an earlier attempt must not end this attempt's hold.
            checkpoints, problem = await self._attempt(f"{self._backup_id}-{attempt}")
            if not problem:
                return checkpoints
            for checkpoint in checkpoints:
                await self._operations.discard(checkpoint)
        raise AdminError(f"cannot back up all shards in {MAX_ATTEMPTS} attempts: {problem}")

    async def _attempt(self, hold_id: str) -> tuple[list[C], str]:
        """Return the checkpoints that were taken, and the reason why they are unusable, if there is one."""
        operations = self._operations
        held_since_ms: dict[int, int] = {}

        async def hold(shard: int) -> None:
            held_since_ms[shard] = await operations.hold(shard, hold_id)

        def release(shard: int) -> Awaitable[bool]:
            return operations.release(shard, hold_id, held_since_ms.get(shard))

        try:
            # Do not retry: while one shard is down, each attempt would delay the forks of all others.
            if problem := _describe_failures(await self._on_all_shards(hold)):
                hint = "" if "Next step" in problem else f". {_CHECK_SHARDS_HINT}"
                raise AdminError(f"cannot start the backup, which needs every shard: {problem}{hint}")
            results = await self._on_all_shards(operations.checkpoint)
        finally:
            releases = await self._on_all_shards(release)
        checkpoints = [result for result in results if not isinstance(result, AdminError)]
        return checkpoints, _describe_failures(results) or _describe_failures(releases) or _describe_lapses(releases)

    async def _on_all_shards[T](self, operation: Callable[[int], Awaitable[T]]) -> list[T | AdminError]:
        async def run(shard: int) -> T | AdminError:
            try:
                return await operation(shard)
            except AdminError as error:
                return error

        return await asyncio.gather(*map(run, self._shards))


def _describe_failures(results: Iterable[object]) -> str:
    shards_by_error: dict[str, list[str]] = {}
    for shard, result in enumerate(results):
        if isinstance(result, AdminError):
            shards_by_error.setdefault(str(result), []).append(str(shard))
    return "; ".join(
        f"{'shard' if len(shards) == 1 else 'shards'} {', '.join(shards)}: {error}"
        for error, shards in shards_by_error.items()
    )


def _describe_lapses(releases: Sequence[bool | AdminError]) -> str:
    lapsed = [str(shard) for shard, was_held in enumerate(releases) if not was_held]
    if not lapsed:
        return ""
    return (
        f"the hold of shard {', '.join(lapsed)} expired before all checkpoints were taken. Next step: look for a slow "
        "disk or an overloaded node, and run the backup again"
    )
