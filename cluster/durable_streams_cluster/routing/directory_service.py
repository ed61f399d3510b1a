"""The directory's storage on shard 0, and the calls through which nodes use it.

The directory is an internal stream. Each message is a complete version, and is appended on the condition that the
stream still ends with the version that it was derived from.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from itertools import compress

from durable_streams_cluster.api.interface import Page, Tail
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.common.formats import decode_json, encode_json
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.routing.directory import (
    Directory,
    Registration,
    ShardEntry,
    apply_registration,
    create_directory,
    lists_cluster,
)
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, OffsetMismatch
from durable_streams_proto.slots import DIRECTORY_STREAM

CONTENT_TYPE = "application/json"
REREAD_INTERVAL_S = 60.0
"""Interval at which a watch reads the directory again without a notification."""

REGISTER = Method("directory.register", Registration, str)
"""Store a shard's entry. The response is the reason for a refusal, or empty."""
WATCH = Method("directory.watch", bool, Directory)
"""Stream the directory, and then each later version. The request is ignored."""

Probe = Callable[[str, str], Awaitable[object]]
"""Takes a peer address and a cluster ID. Raises ConnectionError unless a member of that cluster answers there."""


class DirectoryService:
    """The handlers of the directory's calls on a member of shard 0."""

    def __init__(
        self, group: GroupHandle, streams: LocalStreamService, shards: ShardCalls, cluster: str, probe: Probe
    ) -> None:
        """Register the handlers. ``cluster`` is the cluster ID of this node."""
        self._group = group
        self._probe = probe
        self._streams = streams
        self._cluster = cluster
        shards.serve(REGISTER, self._register)
        shards.serve_stream(WATCH, self._watch)

    async def _register(self, registration: Registration) -> str:
        entry = registration.entry
        is_own = registration.shard == 0 and entry.cluster == self._cluster
        while True:
            stored, tail = await self._read()
            owners = (self._cluster, entry.predecessor) if is_own else (self._cluster,)
            if stored is not None and stored.shards[0].cluster in owners:
                directory = stored
            elif is_own:
                # A stored directory came from a backup. Its addresses may belong to a deployment that still runs.
                directory = create_directory(self._cluster, registration.shard_count, registration.restored_from)
            else:
                raise Unavailable("shard 0 has not registered yet")
            if registration.deployment not in ("", directory.deployment):
                # Not a refusal: this shard 0 may be the one that is wrong, and the other shard must keep running.
                raise Unavailable(f"shard 0 belongs to deployment {directory.deployment}")
            try:
                updated = apply_registration(directory, registration)
                if (replaced := directory.shards[registration.shard]).cluster != entry.cluster:
                    await self._check_stopped(replaced, registration.shard)
            except ConfigError as refusal:
                return str(refusal)
            if updated == stored or await self._write(updated, tail):
                return ""

    async def _check_stopped(self, entry: ShardEntry, shard: int) -> None:
        """Raise ConfigError if any member of a registered cluster answers."""

        async def answers(address: str) -> bool:
            try:
                await self._probe(address, entry.cluster)
            except ConnectionError:
                return False
            return True

        addresses = entry.peer_addresses
        if running := list(compress(addresses, await asyncio.gather(*map(answers, addresses)))):
            raise ConfigError(
                f"cannot replace cluster {entry.cluster} as shard {shard}: it still runs at {','.join(running)}. "
                "Next step: if that cluster has a majority, keep it and do not start this recovered data directory. "
                "Otherwise, stop its nodes and start this node again"
            )

    async def _watch(self, _: bool) -> AsyncGenerator[Directory]:
        last_sent = None
        with self._streams.watch(DIRECTORY_STREAM) as watch:
            while True:
                directory, _tail = await self._read()
                if directory is not None and directory != last_sent and lists_cluster(directory, 0, self._cluster):
                    last_sent = directory
                    yield directory
                await watch.wait(REREAD_INTERVAL_S)

    async def _read(self) -> tuple[Directory | None, Offset | None]:
        """Return the latest version, if any, and the stream's tail offset, if the stream exists."""
        await self._group.read_barrier(ignores_slots=True)
        page = await self._streams.read(DIRECTORY_STREAM, Tail(1), linearizable=False)
        release_page()  # The page is decoded at once, and the task may run for long.
        if not isinstance(page, Page):
            return None, None
        return decode_json(page.bodies[-1], Directory, "the directory of shards") if page.records else None, page.next

    async def _write(self, directory: Directory, tail: Offset | None) -> bool:
        """Append a version after ``tail``. Return False if the caller must read the stream again."""
        if tail is None:
            await self._streams.submit(Create(DIRECTORY_STREAM, CONTENT_TYPE, None, None, False, b"", None))
            return False
        body = encode_json(directory)
        outcome = await self._streams.submit(Append(DIRECTORY_STREAM, CONTENT_TYPE, body, False, None, None, tail))
        if not isinstance(outcome, Appended | OffsetMismatch):
            raise Unavailable(f"cannot append to the directory: {type(outcome).__name__}")
        return isinstance(outcome, Appended)
