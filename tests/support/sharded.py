"""A sharded deployment in one process and in virtual time. Each shard is a single node with its own router.

Run the test with ``virtual_time_node.simulate``::

    async with running_shards(2) as deployment:
        path = deployment.path_on(1, "chat")
        await deployment.shards[0].router.create(create(path))
        deployment.cut(1)
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from itertools import count
from typing import Any

import msgspec

from durable_streams_cluster.api.shards import Method, SingleShardCalls
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.routing.assignment import assign_slots
from durable_streams_cluster.routing.router import Router
from durable_streams_cluster.service.local import AppendValidator, LocalStreamService
from durable_streams_proto.slots import SlotMap
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import SimulatedClock, StallingKv, World, background_tasks


class _Calls(SingleShardCalls):
    def __init__(self, deployment: "Deployment", shard: int) -> None:
        super().__init__()
        self.shard, self.slots, self._deployment = shard, deployment.slots, deployment

    async def call(self, shard: int, method: Method[Any, Any], request: Any, *, timeout_s: float) -> Any:
        if shard == self.shard:
            return await super().call(shard, method, request, timeout_s=timeout_s)
        self._deployment.check_connected(self.shard, shard)
        request = _copy(request, method.request_type)
        response = await self._deployment.shards[shard].calls.call(shard, method, request, timeout_s=timeout_s)
        if {self.shard, shard} & self._deployment.cut_shards:
            raise OutcomeUnknown("the connection was lost")
        return _copy(response, method.response_type)

    def stream(self, shard: int, method: Method[Any, Any], request: Any) -> AsyncIterator[Any]:
        return super().stream(shard, method, request) if shard == self.shard else self._relay(shard, method, request)

    async def _relay(self, shard: int, method: Method[Any, Any], request: Any) -> AsyncIterator[Any]:
        self._deployment.check_connected(self.shard, shard)
        remote = self._deployment.shards[shard].calls
        responses = remote.stream(shard, method, _copy(request, method.request_type))
        while True:
            step = asyncio.ensure_future(anext(responses, None))
            try:
                while not step.done():
                    await asyncio.wait({step}, timeout=0.05)
                    self._deployment.check_connected(self.shard, shard)
                    if remote is not self._deployment.shards[shard].calls:
                        raise Unavailable(f"shard {shard} has restarted")
            finally:
                step.cancel()
            if step.result() is None:
                return
            yield _copy(step.result(), method.response_type)


def _copy(value: Any, value_type: Any) -> Any:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=value_type)


class _Remote:
    def __init__(self, deployment: "Deployment", source: int, target: int) -> None:
        self._deployment, self._source, self._target = deployment, source, target

    def __getattr__(self, name: str) -> Any:
        if name not in ("watch", "last_stream_id"):
            self._deployment.check_connected(self._source, self._target)
        return getattr(self._deployment.shards[self._target].local, name)


class ShardNode:
    """The only node of one shard.

    Attributes:
        world: The driver, store, disk, clock and metrics.
        group: The handle of the shard's Raft group.
        local: The streams of this shard.
        router: The streams of all shards.
        calls: The calls to all shards.
        app: The HTTP application, which uses the router.
    """

    def __init__(self, deployment: "Deployment", shard: int, kv: StallingKv) -> None:
        limits = deployment.limits
        world = self.world = World(kv, limits, SimulatedClock())
        self.group = world.driver.group
        self.calls = _Calls(deployment, shard)
        self.local = world.streams = LocalStreamService(self.group, limits, shards=self.calls, **deployment.options)
        services: list[Any] = [_Remote(deployment, shard, other) for other in range(deployment.slots.shard_count)]
        services[shard] = self.local
        self.router = Router(deployment.slots, services)
        self.app = world.app = http_app(self.router, limits, world.clock, world.metrics)
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, *, background: bool) -> None:
        await self.world.driver.start(self.local.expiry)
        await assign_slots(self.group, self.calls.shard, self.calls.slots)
        if background:
            self._tasks.append(asyncio.create_task(background_tasks(self.world).run()))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.world.driver._ready_loop.stop()


class Deployment:
    """The shards of a test, by number, and the network between them."""

    def __init__(self, shard_count: int, limits: Limits, options: dict[str, Any], *, background: bool) -> None:
        self.slots = SlotMap.even(shard_count)
        self.limits, self.options, self._background = limits, options, background
        self.cut_shards: set[int] = set()
        self.shards = [ShardNode(self, shard, StallingKv()) for shard in range(shard_count)]

    def path_on(self, shard: int, name: str = "stream") -> str:
        """Return the first of the paths ``name-0``, ``name-1``, ... that belongs to ``shard``."""
        return next(path for number in count() if self.slots.shard_of(path := f"{name}-{number}") == shard)

    def cut(self, shard: int) -> None:
        """Break the connections between ``shard`` and the others, and refuse new ones. The shard keeps running."""
        self.cut_shards.add(shard)

    def heal(self, shard: int) -> None:
        """Undo ``cut``. The other shards reconnect after their backoff, so let some virtual time pass."""
        self.cut_shards.discard(shard)

    async def restart(self, shard: int) -> None:
        """Stop a shard without draining it, and replace ``shards[shard]`` with a new node on the same store."""
        previous = self.shards[shard]
        await previous.stop()
        self.shards[shard] = ShardNode(self, shard, previous.world.kv)
        await self.shards[shard].start(background=self._background)

    def check_connected(self, source: int, target: int) -> None:
        if {source, target} & self.cut_shards:
            raise Unavailable(f"shard {target} is unreachable")


@contextlib.asynccontextmanager
async def running_shards(
    shard_count: int,
    *,
    limits: Limits | None = None,
    policies: Policies | None = None,
    authenticator: Authenticator | None = None,
    validators: Sequence[AppendValidator] = (),
    background: bool = True,
) -> AsyncIterator[Deployment]:
    """Run a deployment whose shards all serve. ``background`` runs each node's ``BackgroundTasks``."""
    options = {"policies": policies or Policies({}), "authenticator": authenticator, "validators": validators}
    deployment = Deployment(shard_count, limits or Limits(), options, background=background)
    try:
        await asyncio.gather(*(node.start(background=background) for node in deployment.shards))
        yield deployment
    finally:
        for node in deployment.shards:
            await node.stop()
