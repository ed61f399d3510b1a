"""A sharded deployment with the faults and clients that a seed selects."""

from random import Random

from tests.simulation.clients import PLAIN_PATHS, Client
from tests.simulation.election_faults import FAULTS
from tests.simulation.knobs import SHARDING_KNOBS, randomize_knobs
from tests.simulation.live_readers import LiveReader
from tests.simulation.loop import VirtualLoop
from tests.simulation.rejected_workload import RejectedWorkload
from tests.simulation.sharding.backup_workload import BackupWorkload
from tests.simulation.sharding.deployment import Deployment
from tests.simulation.sharding.failover_workload import FailoverWorkload
from tests.simulation.sharding.faults import SHARD_FAULTS, SINGLE_NODE_FAULTS
from tests.simulation.sharding.fork_workload import ForkWorkload
from tests.simulation.sharding.late_write_workload import LateWriteWorkload
from tests.simulation.sharding.routing_workload import RoutingWorkload, SlowPipeliningClient
from tests.simulation.subscription_workload import SubscriptionWorkload

MEMBER_COUNTS = ((3, 3), (3, 3), (3, 1), (3, 1, 1), (3, 3, 1), (3, 1, 1, 1))
"""The possible sizes of the shards. Nodes dominate the CPU time, so most shards of the larger deployments have one."""


class ShardedWorld(Deployment):
    """Two to four shards, with clients that use any node."""

    min_acked = 100
    min_fault_phase_s = 12.0
    """Long enough for calls between shards to time out, and for leaders to take over the work of crashed nodes."""

    def __init__(self, seed: int, loop: VirtualLoop, *, traces: bool = False) -> None:
        random = Random(seed)

        def new_random() -> Random:
            return Random(random.getrandbits(62))

        member_counts = random.choice(MEMBER_COUNTS)
        super().__init__(seed, loop, random, random.sample(member_counts, len(member_counts)), traces=traces)
        randomize_knobs(seed, random)
        for module, name, values in SHARDING_KNOBS:
            setattr(module, name, random.choice(values))
        for cluster in self.clusters:
            cluster.faults.enable_some(FAULTS if len(cluster.nodes) > 1 else SINGLE_NODE_FAULTS, max_count=6)
            cluster.faults.enable_some(SHARD_FAULTS, max_count=len(SHARD_FAULTS))
            cluster.faults.mean_interval_s *= len(self.clusters)
        self.subscription_workload = SubscriptionWorkload(self, 200, new_random())
        forks = ForkWorkload(self, 300, new_random())
        self.clients = [
            Client(self, 0, new_random()),
            *(SlowPipeliningClient(self, 100 + number, new_random()) for number in range(3)),
            self.subscription_workload,
            RoutingWorkload(self, 201, new_random()),
            forks,
            BackupWorkload(self, 400, new_random(), forks.ledger),
            RejectedWorkload(self, 500, Random(f"rejected {seed}")),
            LateWriteWorkload(self, 600, Random(f"late writes {seed}")),
            *(FailoverWorkload(self, 800 + shard, Random(f"failover {seed} {shard}"), shard) for shard in range(2)),
        ]
        self.configure_lifetimes()
        self.configure_packing()
        self.live_readers = [LiveReader(self, number, new_random(), random.choice(PLAIN_PATHS)) for number in range(2)]
