"""Routing workload: listings across shards, pipelines across links, and requests that reach the wrong shard."""

import asyncio
from contextlib import suppress
from functools import partial

from durable_streams_cluster.api.interface import Listing, OffsetSentinel
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.routing.shard_client import QUEUE_TIMEOUT_S
from durable_streams_cluster.streams.commands import Append, Create, Delete
from tests.simulation.access import AuthorizedStreams
from tests.simulation.clients import CLOSABLE_PATHS, PLAIN_PATHS, TEXT, Client, PipeliningClient
from tests.simulation.node import BrokenConnection


class SlowPipeliningClient(PipeliningClient):
    """A client whose pipelines last long enough to span a router's change of links."""

    pipeline_gaps_s = (0.1, 0.2)


class RoutingWorkload(Client):
    """A client that creates streams and lists them, and that sometimes bypasses the router."""

    async def run(self) -> None:
        self.timeout_s = 2 * QUEUE_TIMEOUT_S  # Outlast the router's wait for a shard that is down.
        self._existing = {*PLAIN_PATHS, *CLOSABLE_PATHS}
        """Streams that have been created and are never deleted."""
        while not self.world.clients_stopped:
            await asyncio.sleep(self.random.expovariate(3))
            await self.world.clients_enabled.wait()
            with suppress(BrokenConnection, ConnectionRefusedError, ClusterError):
                await self.random.choice((self.create, self._list, self._list, self._misroute))()

    async def create(self) -> None:
        self.count += 1
        command = Create(f"listed/{self.count}", TEXT, None, None, False, b"", None)
        await self.send_once(lambda streams: streams.submit(command), self.pick_process())
        self._existing.add(command.path)

    async def _list(self) -> None:
        """Fetch each page of a listing through any node, and check that no stream is missing or repeated."""
        prefix = self.random.choice(("", "listed/"))
        limit = self.random.choice((7, 20, 1000))
        paths: list[str] = []
        after: str | None = ""
        while after is not None:
            listing = await self.send_once(partial(_list_page, prefix, after, limit), self.pick_process())
            paths += (stream.path for stream in listing.streams)
            after = listing.next
        self.world.coverage["streams listed"] += 1
        if paths != sorted(set(paths)):
            self.world.violations.append(f"a listing is unsorted or repeats a stream: {paths}")
        if missing := sorted(path for path in self._existing - set(paths) if path.startswith(prefix)):
            self.world.violations.append(f"a listing omits {missing}")

    async def _misroute(self) -> None:
        """Send a request to another shard's local service, as a router with a wrong slot map would. It must fail."""
        path = self.random.choice(PLAIN_PATHS)
        node = self.random.choice([node for node in self.world.nodes if node.cluster != self.world.cluster_of(path)])
        if (process := node.serving) is None:
            return
        local = process.streams
        request = self.random.choice(
            (
                partial(local.submit, Create(path, TEXT, None, None, False, b"", None)),
                partial(local.submit, Append(path, TEXT, b"misrouted\n", False, None, None)),
                partial(local.submit, Delete(path)),
                partial(local.read, path, OffsetSentinel.START),
                partial(local.head, path),
            )
        )
        self.world.coverage["request misrouted"] += 1
        outcome = await self.send_once(lambda _: request(), process)
        self.world.violations.append(f"{node.name} does not own {path}, but answered {outcome}")


async def _list_page(prefix: str, after: str, limit: int, streams: AuthorizedStreams) -> Listing:
    return await streams.list_streams(prefix, after, limit)
