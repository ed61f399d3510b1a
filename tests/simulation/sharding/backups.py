"""The operations that the production backup coordinator needs, and the restart of shards from checkpoints."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Any

from durable_streams_client.errors import AdminError
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import EntryId, Member, Membership
from durable_streams_cluster.replica.bootstrap import derive_cluster_id
from durable_streams_cluster.replica.unsafe_recovery import LogSummary, force_new_cluster
from durable_streams_cluster.service.backup_holds import HOLD, RELEASE
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import Hold, Release
from durable_streams_cluster.streams.generations import MAX_LOST_GENERATIONS
from durable_streams_cluster.streams.recovery import RestorePoint
from tests.simulation.node import BrokenConnection, Node, NodeProcess
from tests.simulation.observer import Observer
from tests.simulation.sharding.deployment import Deployment

REQUEST_TIMEOUT_S = 5.0


class Checkpoint:
    """A copy of a node's applied state."""

    def __init__(self, process: NodeProcess) -> None:
        assert process.node.disk.kv is not None
        self.batch = WriteBatch()
        self.kv = MemoryKv()
        for key, value in process.node.disk.kv.raw_data():
            self.batch.put(ColumnFamily.DATA, key, value)
        self.kv.write(self.batch)


class BackupOperations:
    """The ``ShardOperations`` of one coordinator. Each goes to a random member of its shard.

    Attributes:
        max_delay_s: The longest time that an operation takes to reach its node.
        on_step: Called with the node's process after each successful operation, before the coordinator learns of it.
        has_crashed: Set it to crash the coordinator. The operations in flight still take effect, and no other does.
    """

    def __init__(self, world: Deployment, random: Random) -> None:
        self._world = world
        self._random = random
        self.max_delay_s = 0.01
        self.on_step: Callable[[NodeProcess], None] = lambda _: None
        self.has_crashed = False

    async def hold(self, shard: int, hold_id: str) -> int:
        async def hold(process: NodeProcess) -> int:
            return (await process.shards.call(shard, HOLD, Hold(hold_id), timeout_s=REQUEST_TIMEOUT_S)).since_ms

        since_ms: int = await self._request(shard, hold, 0.1)
        return since_ms

    async def checkpoint(self, shard: int) -> Checkpoint:
        async def checkpoint(process: NodeProcess) -> Checkpoint:
            await process.driver.group.read_barrier()
            return Checkpoint(process)

        result: Checkpoint = await self._request(shard, checkpoint, 1.0)
        return result

    async def release(self, shard: int, hold_id: str, since_ms: int | None) -> bool:
        async def release(process: NodeProcess) -> bool:
            command = Release(hold_id, since_ms or 0)
            return (await process.shards.call(shard, RELEASE, command, timeout_s=REQUEST_TIMEOUT_S)).was_held

        was_held: bool = await self._request(shard, release, 0.1)
        return was_held

    async def discard(self, checkpoint: Checkpoint) -> None:
        self._world.coverage["checkpoint discarded"] += 1

    async def _request(self, shard: int, call: Callable[[NodeProcess], Awaitable[Any]], delay_factor: float) -> Any:
        delay_s = self._random.random() * self.max_delay_s * delay_factor
        processes = [process for node in self._world.clusters[shard].nodes if (process := node.serving) is not None]
        if self.has_crashed or not processes:
            raise AdminError("the request was not sent")
        process = self._random.choice(processes)
        try:
            result = await asyncio.wait_for(
                process.request(lambda: call(process), delay_s, 0.001), delay_s + REQUEST_TIMEOUT_S
            )
        except (BrokenConnection, ClusterError, TimeoutError) as error:
            raise AdminError(repr(error)) from error
        self._world.log_event("backup", f"{call.__name__} on {process.node.name}")
        self.on_step(process)
        if self.has_crashed or process.ended:
            raise AdminError("the response was lost")
        return result


def restore(world: Deployment, checkpoints: Sequence[Checkpoint], random: Random) -> Deployment:
    """Start a new deployment with one node per checkpoint, on its own network. It reports violations to ``world``."""
    restored = Deployment(world.seed, world.loop, random, [1] * len(checkpoints))
    restored.violations = world.violations
    restored.trace = world.trace
    if world.object_store is not None:
        restored.attach_bucket(world.object_store.copy_uploads(), is_copy=True)
    floor = max(StreamReader(checkpoint.kv).group_state().generation_floor for checkpoint in checkpoints)
    restore_point = RestorePoint("backup", floor)
    for node, checkpoint in zip(restored.nodes, checkpoints, strict=True):
        _install(node, checkpoint, random, restore_point)
    restored.heal()
    return restored


def recover(world: Deployment, node: Node, checkpoint: Checkpoint, random: Random) -> None:
    """Roll a shard with one node back to ``checkpoint``, and restart it after an unsafe recovery."""
    cache = world.directory_caches[node.load_identity().instance_id]
    node.cluster.crash(node)
    node.wipe()
    node.cluster.observer = Observer()  # The new cluster reuses log indexes.
    _install(node, checkpoint, random, None)
    world.directory_caches[node.load_identity().instance_id] = cache
    node.cluster.start(node)


def _install(node: Node, checkpoint: Checkpoint, random: Random, restore_point: RestorePoint | None) -> None:
    """Fill the node's empty disk with the checkpoint, as the only member of a new cluster."""
    member = Member(node.name, random.getrandbits(62) + 1, node.address)
    applied = StreamReader(checkpoint.kv).applied
    last = EntryId(Term(applied.term), Index(applied.index))
    summary = LogSummary(last.term, last, last, Membership(()))
    batch = force_new_cluster(checkpoint.kv, summary, member, random.randrange(MAX_LOST_GENERATIONS), restore_point)
    node.disk.batches += (checkpoint.batch, batch)
    node.identity = StoredIdentity(node.name, member.instance_id, derive_cluster_id((member,)), bootstrapped=True)
