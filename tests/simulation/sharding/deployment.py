"""The shards of a simulated deployment."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from itertools import count
from random import Random

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.service.fork_protocol import ForkStep
from durable_streams_proto.slots import SlotMap
from tests.simulation.cluster import Cluster
from tests.simulation.faults import FaultInjector
from tests.simulation.loop import VirtualLoop
from tests.simulation.network import LATE_DELAY_S
from tests.simulation.node import Node, NodeProcess
from tests.simulation.sharding.process import ShardProcess, SimDirectoryCache
from tests.simulation.world import World


class Deployment(World):
    """Several shards on one network, without clients or faults."""

    def __init__(
        self, seed: int, loop: VirtualLoop, random: Random, member_counts: Sequence[int], *, traces: bool = False
    ) -> None:
        """Create one shard for each of ``member_counts``, without starting its nodes."""
        super().__init__(seed, loop, random, slow_replication=False, traces=traces)
        self.slots = SlotMap.even(len(member_counts))
        self.directory_caches: defaultdict[int, SimDirectoryCache] = defaultdict(SimDirectoryCache)
        """The copy of the directory in each data directory, by instance ID."""
        self.late_paths: set[str] = set()
        """The paths whose next write on a link is delayed beyond every timeout."""
        self.last_late_arrival_s = 0.0
        self._step_waiters: dict[ForkStep, asyncio.Future[NodeProcess]] = {}
        for member_count in member_counts:
            cluster = Cluster(self, Random(random.getrandbits(62)), member_count)
            cluster.faults = FaultInjector(cluster, Random(random.getrandbits(62)))

    def cluster_of(self, path: str) -> Cluster:
        return self.clusters[self.slots.shard_of(path)]

    def node_name(self, shard: int, number: int) -> NodeId:
        return NodeId(f"s{shard}n{number}")

    def create_process(self, node: Node) -> NodeProcess:
        return ShardProcess(node, self)

    def path_on(self, shard: int, name: str) -> str:
        """Return the first of the paths ``name-0``, ``name-1``, ... that belongs to ``shard``."""
        return next(path for number in count() if self.slots.shard_of(path := f"{name}-{number}") == shard)

    def delay_if_late(self, path: str, random: Random) -> float:
        """Return the extra delay of a write to ``path`` that is being sent on a link."""
        if path not in self.late_paths:
            return 0.0
        self.late_paths.remove(path)
        self.coverage["write delayed"] += 1
        delay_s = random.uniform(*LATE_DELAY_S)
        self.last_late_arrival_s = max(self.last_late_arrival_s, self.loop.now_s + delay_s)
        return delay_s

    def pause_after(self, step: ForkStep) -> asyncio.Future[NodeProcess]:
        """Pause the next process that takes ``step``, and return the future of that process.

        The caller must kill or resume it. Cancelling the future, or calling this again for the same step, disarms it.
        """
        waiter = self._step_waiters[step] = self.loop.create_future()
        return waiter

    def on_fork_step(self, process: NodeProcess, step: ForkStep) -> None:
        self.log_event(process.node.name, f"fork step {step}")
        self.coverage[f"fork step {step}"] += 1
        waiter = self._step_waiters.pop(step, None)
        if waiter is not None and not waiter.done() and not process.paused:
            process.paused = True
            waiter.set_result(process)
