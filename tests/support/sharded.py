"""A sharded deployment in one process and in virtual time. Each shard is a single node with its own router.

The nodes run the production services, including routing and the directory. Their links are memory pipes.

Run the test with ``virtual_time_node.simulate``::

    async with running_shards(2) as deployment:
        path = deployment.path_on(1, "chat")
        await deployment.shards[0].router.submit(create(path))
        deployment.cut(1)
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, Self

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.routing.directory import Directory
from durable_streams_cluster.routing.sharded_node import ShardedNode
from durable_streams_proto.slots import SlotMap
from tests.support.link import MemoryChannel, memory_pipe
from tests.support.virtual_time_node import CONFIG, NoPeers, SimulatedClock, StallingKv, World

POLL_S = 0.01


class MemoryDirectoryCache:
    """A ``DirectoryCache`` that survives ``Deployment.restart``."""

    def __init__(self, directory: Directory | None = None) -> None:
        self.directory = directory

    def load(self) -> Directory | None:
        return self.directory

    async def store(self, directory: Directory) -> None:
        self.directory = directory


class ShardNode:
    """The only node of one shard.

    Attributes:
        world: The node's services, store, disk, clock and metrics.
        group: The handle of the shard's Raft group.
        local: The streams of this shard.
        router: The streams of all shards.
        calls: The calls to all shards.
        app: The HTTP application, which uses the router.
    """

    def __init__(
        self,
        deployment: Deployment,
        shard: int,
        kv: StallingKv,
        cache: MemoryDirectoryCache,
        cluster: str,
        client_address: str = "",
    ) -> None:
        self.shard = shard
        self.cache = cache
        self.cluster = cluster
        self.transport = NoPeers()
        world = self.world = World(
            kv,
            deployment.config.limits,
            SimulatedClock(),
            config=replace(deployment.config, assigned_shard=shard),
            cluster=cluster,
            client_address=client_address or f"{cluster}:2",
            transport=self.transport,
            create_dialer=lambda target, deployment_id: partial(deployment.dial, self, target, deployment_id),
            directory_cache=cache,
            probe=deployment.probe,
            **deployment.node_options(),
        )
        self.group = world.driver.group
        self.local = world.streams
        self.app = world.app
        self.calls = world.services.shards
        self.router = world.services.streams
        self.channels: list[MemoryChannel] = []
        """This node's ends of its links."""
        self.is_running = False
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def sharded(self) -> ShardedNode:
        """The connection to the other shards."""
        assert self.world.services.sharded is not None, "this deployment has only one shard"
        return self.world.services.sharded

    async def start(self, *, background: bool) -> None:
        """Start the node, without waiting for its slots."""
        await self.world.driver.start(self.local.leader_hooks)
        self.is_running = True
        if background:
            self.world.services._has_caught_up = True  # The cold tier waits for the end of ``start``.
            self._tasks.append(asyncio.create_task(self.world.services.background.run()))
        elif self.world.services.sharded is not None:
            self._tasks.append(asyncio.create_task(self.sharded.run()))

    def sever_links(self) -> None:
        while self.channels:
            self.channels.pop().sever()

    async def stop(self) -> None:
        """Stop the node as a crash would."""
        self.is_running = False
        self.sever_links()
        for task in self._tasks:
            task.cancel()
        self.world.driver._ready_loop.stop()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self.world.services.sharded is not None:
            await self.sharded.aclose(0)


class Deployment:
    """The shards of a test, by number, and the network between them."""

    def __init__(self, config: Config, options: dict[str, Any], *, background: bool) -> None:
        self.slots = SlotMap.even(config.shards)
        self.config = config
        self.limits = config.limits
        self.options = options
        self._background = background
        self.cut_shards: set[int] = set()
        self.running_elsewhere: set[str] = set()
        """The clusters that answer probes although they are not in ``shards``."""
        self.shards = [self.create_node(shard) for shard in range(config.shards)]

    def create_node(self, shard: int) -> ShardNode:
        """Return the first node of a shard, with an empty store."""
        return ShardNode(self, shard, StallingKv(), MemoryDirectoryCache(), f"c{shard}")

    def node_options(self) -> dict[str, Any]:
        """Return the additional arguments of a new node's ``World``."""
        return self.options

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Self]:
        """Start all shards, wait until they serve, and stop them on exit."""
        try:
            await asyncio.gather(*(node.start(background=self._background) for node in self.shards))
            if len(self.shards) > 1:
                await self.wait_until_connected()
            yield self
        finally:
            for node in self.shards:
                await node.stop()

    def path_on(self, shard: int, name: str = "stream") -> str:
        """Return the first of the paths ``name-0``, ``name-1``, ... that belongs to ``shard``."""
        return next(path for number in count() if self.slots.shard_of(path := f"{name}-{number}") == shard)

    def cut(self, shard: int) -> None:
        """Break the connections between ``shard`` and the others, and refuse new ones. The shard keeps running."""
        self.cut_shards.add(shard)
        self.shards[shard].sever_links()

    def heal(self, shard: int) -> None:
        """Undo ``cut``. The other shards reconnect after their backoff, so let some virtual time pass."""
        self.cut_shards.discard(shard)

    async def restart(self, shard: int, client_address: str = "") -> None:
        """Stop a shard without draining it, and replace ``shards[shard]`` with a new node on the same store."""
        previous = self.shards[shard]
        await previous.stop()
        self.shards[shard] = ShardNode(self, shard, previous.world.kv, previous.cache, previous.cluster, client_address)
        await self.shards[shard].start(background=self._background)
        await self.shards[shard].sharded.wait_until_assigned()

    async def wait_until_connected(self) -> None:
        """Wait until every node has a link to every other shard."""
        async with asyncio.timeout(60):
            while not all(client.is_connected for node in self.shards for client in node.sharded.clients.values()):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    async def probe(self, address: str, cluster: str) -> None:
        if cluster not in self.running_elsewhere:
            raise ConnectionError(f"{address}: connection refused")

    async def dial(
        self, source: ShardNode, shard: int, deployment_id: Callable[[], str], address: str
    ) -> MemoryChannel:
        """Connect ``source`` to a shard, with the checks of the peer port's handshake."""
        target = self.shards[shard]
        is_up = source.is_running and target.is_running and not {source.shard, shard} & self.cut_shards
        if not is_up or address not in ("seed:1", f"{target.cluster}:1"):
            raise ConnectionError("connection refused")
        target_id = target.sharded.directory.registered_in
        if not target_id or deployment_id() not in ("", target_id):
            raise ConnectionError("handshake rejected")
        source_end, target_end = memory_pipe()
        source.channels.append(source_end)
        target.channels.append(target_end)
        target.sharded.accept(target_end, deployment_id())
        return source_end


@contextlib.asynccontextmanager
async def running_shards(
    shard_count: int, *, config: Config = CONFIG, background: bool = True, **options: Any
) -> AsyncIterator[Deployment]:
    """Run a deployment whose shards all serve.

    ``background`` runs each node's ``BackgroundTasks``. ``options`` are arguments of each node's ``World``.
    """
    config = replace(config, shards=shard_count, directory=(Address("seed", 1),))
    async with Deployment(config, options, background=background).running() as deployment:
        yield deployment
