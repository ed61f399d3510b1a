"""A shard client in virtual time. Its shard has three members, which are link servers in front of one node."""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.calls import RoutedShardCalls
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.messages import ShardStatus
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.slots import SlotMap
from tests.support.link import MemoryChannel, memory_pipe
from tests.support.virtual_time_node import World, create, settle, start_node

MEMBERS = ("a", "b", "c")


class LinkFixture:
    """The client, the members and the network between them. Initially, member ``a`` leads."""

    def __init__(self, world: World, limits: Limits) -> None:
        self.world = world
        self.leader_of = dict.fromkeys(MEMBERS, "a")
        """The leader according to each member. Empty if it knows none."""
        self.term = 1
        self.unreachable: set[str] = set()
        self.dialed: list[str] = []
        self.channels: dict[str, MemoryChannel] = {}
        """The client's end of the latest pipe to each member."""
        self.budget = ResponseBudget(limits)
        self.streams: dict[str, StreamService] = dict.fromkeys(MEMBERS, world.streams)
        self.servers = {name: self._new_server(name) for name in MEMBERS}
        self.client = ShardClient(1, lambda: MEMBERS[::-1], self._dial, limits, Metrics())
        self.calls = RoutedShardCalls(0, SlotMap.even(2), lambda _: self.client)
        self.handlers = RoutedShardCalls(1, SlotMap.even(2), lambda _: self.client)

    @property
    def connected(self) -> list[str]:
        """The members that have a link."""
        return [name for name, server in self.servers.items() if server.links]

    def elect(self, leader: str) -> None:
        self.leader_of = dict.fromkeys(MEMBERS, leader)
        self.term += 1

    def _new_server(self, name: str) -> LinkServer:
        def status(_: int) -> ShardStatus:
            leader = self.leader_of[name]
            return ShardStatus(
                is_leader=leader == name,
                leader=leader,
                last_stream_id=self.world.streams.last_stream_id("s"),
                is_available=bool(leader),
                term=self.term,
                applied_index=self.world.driver.group.view.applied.index,
            )

        return LinkServer(status, self.world.limits, self.budget, self.world.metrics)

    async def _dial(self, address: str) -> MemoryChannel:
        self.dialed.append(address)
        if address in self.unreachable:
            raise ConnectionError("connection refused")
        self.channels[address], server_end = memory_pipe()
        self.servers[address].accept(server_end, self.streams[address], self.handlers)
        return self.channels[address]


@asynccontextmanager
async def running_link(limits: Limits | None = None) -> AsyncIterator[LinkFixture]:
    """Run a script once the client has found the leader and the stream ``s`` exists. Then check that nothing leaked."""
    unhandled: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    link = LinkFixture(await start_node(), limits or Limits())
    await link.client.submit(create("s"))
    await asyncio.sleep(1)
    yield link
    await link.client.aclose()
    for server in link.servers.values():
        await server.aclose()
    await settle()
    assert (link.client.pending_writes, link.client.inflight_bytes, link.budget.unsent_bytes) == (0, 0, 0)
    assert not any(link.world.metrics.live_readers.values())
    gc.collect()
    assert unhandled == []
