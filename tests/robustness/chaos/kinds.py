"""The fault kinds: what each injects, how fast the cluster must recover, and which environment it needs.

To add a kind, write a function that takes a ``FaultContext`` and register it here.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from tests.robustness.chaos import churn, corruption, host_faults, partitions, processes, shard_faults, transfers
from tests.robustness.chaos.context import FaultContext
from tests.robustness.chaos.environments import (
    ClockEnvironment,
    DiskEnvironment,
    Environment,
    NetworkEnvironment,
    PowerLossEnvironment,
    ScalingEnvironment,
    SnapshotEnvironment,
    UpgradeEnvironment,
)

Injector = Callable[[FaultContext], Awaitable[None]]


@dataclasses.dataclass(frozen=True)
class FaultKind:
    """The configuration of one fault kind, and the limits on the disruption that it may cause."""

    injectors: Mapping[Injector, int]
    """Injection functions and their relative weights."""
    max_outage_s: float
    """Maximum time from a fault until an append that was sent after it is acknowledged."""
    environment: type[Environment] = Environment
    max_leader_changes: int | None = None
    """Maximum number of leader changes per fault, or None for no limit."""
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """Extra headers for creating the streams."""
    bulk_bytes: int = 0
    """Size of an additional, idle stream that makes snapshot transfers take longer."""
    producers: int = 16
    """Number of producers. Each has one append in flight, so the rate is this number divided by the latency."""
    supervised: bool = False
    """Whether a supervisor restarts nodes that exit."""
    transparent: bool = False
    """Whether clients must not notice: no append fails or exceeds twice ``max_outage_s``, and no live read breaks."""


PARTITION_FAULTS: Final[Mapping[Injector, int]] = {
    partitions.isolate_leader: 2,
    partitions.isolate_leader_long: 1,
    partitions.isolate_follower: 2,
    partitions.drop_inbound: 2,
    partitions.drop_outbound: 2,
}
KINDS: Final[Mapping[str, FaultKind]] = {
    "kill": FaultKind({processes.kill_leader: 6, processes.kill_random: 2, processes.kill_all: 1}, 20.0),
    "kill-leader": FaultKind({processes.kill_leader: 1}, 5.0),
    "pause": FaultKind({processes.pause_leader: 3, processes.pause_follower: 1}, 5.0),
    "term": FaultKind(
        {processes.terminate_leader: 3, processes.terminate_follower: 1}, 0.5, max_leader_changes=1, transparent=True
    ),
    "term-leader": FaultKind({processes.terminate_leader: 1}, 0.5, max_leader_changes=1, transparent=True),
    "upgrade": FaultKind({processes.change_build: 1}, 0.5, UpgradeEnvironment, max_leader_changes=1, transparent=True),
    "partition": FaultKind(PARTITION_FAULTS, 5.0, NetworkEnvironment),
    "isolate-other": FaultKind({partitions.isolate_follower: 1}, 2.0, NetworkEnvironment, max_leader_changes=0),
    "isolate-long": FaultKind({partitions.isolate_leader_long: 1}, 5.0, NetworkEnvironment),
    "cut-pair": FaultKind({partitions.cut_pair: 1}, 5.0, NetworkEnvironment, max_leader_changes=1),
    "cut-pair-long": FaultKind({partitions.cut_pair_long: 1}, 5.0, NetworkEnvironment, max_leader_changes=1),
    "loss": FaultKind({partitions.lose_packets: 1}, 10.0, NetworkEnvironment),
    "narrow": FaultKind(
        {partitions.slow_networks: 1}, 10.0, NetworkEnvironment, max_leader_changes=0, bulk_bytes=1 << 20
    ),
    "slow-sync": FaultKind({host_faults.slow_sync_leader: 2, host_faults.slow_sync_follower: 1}, 10.0, DiskEnvironment),
    "failing-sync": FaultKind(
        {host_faults.fail_sync_leader: 2, host_faults.fail_sync_follower: 1}, 5.0, DiskEnvironment
    ),
    "power": FaultKind({host_faults.cut_power: 1}, 30.0, PowerLossEnvironment),
    "clock": FaultKind(
        {host_faults.jump_clock: 1}, 2.0, ClockEnvironment, max_leader_changes=0, headers={"stream-ttl": "3600"}
    ),
    "wipe": FaultKind({churn.wipe: 1}, 10.0, SnapshotEnvironment, bulk_bytes=8 << 20),
    "flip": FaultKind(
        {corruption.corrupt_files: 1}, 5.0, corruption.CorruptionEnvironment, bulk_bytes=8 << 20, supervised=True
    ),
    "snapshot-kill": FaultKind({transfers.interrupt_transfer: 1}, 10.0, SnapshotEnvironment, bulk_bytes=24 << 20),
    "grow": FaultKind({churn.resize: 1}, 5.0, ScalingEnvironment, bulk_bytes=2 << 20, producers=96),
    "rolling": FaultKind(
        {churn.replace_in_place: 1, churn.replace_with_new_member: 1}, 5.0, SnapshotEnvironment, bulk_bytes=2 << 20
    ),
}
SHARDED_KINDS: Final[Mapping[str, FaultKind]] = {
    "kill": FaultKind(
        {
            shard_faults.kill_leader: 2,
            processes.kill_random: 1,
            shard_faults.kill_machine: 1,
            shard_faults.kill_shard: 1,
        },
        20.0,
    ),
    "pause": FaultKind(
        {shard_faults.pause_leader: 2, shard_faults.pause_random: 1, shard_faults.pause_machine: 2}, 5.0
    ),
    "term": FaultKind({shard_faults.terminate_leader: 3, shard_faults.terminate_random: 1}, 0.5, transparent=True),
    "partition": FaultKind(
        {
            shard_faults.isolate_leader: 2,
            shard_faults.isolate_random: 1,
            shard_faults.isolate_machine: 2,
            shard_faults.isolate_shard_zero: 2,
            shard_faults.cut_shards_one_way: 2,
            shard_faults.cut_links_to_leader: 1,
        },
        5.0,
        NetworkEnvironment,
    ),
}
"""The kinds for a deployment with several shards."""
ALL_KINDS: Final = (
    *("kill", "pause", "term", "partition", "cut-pair", "loss", "narrow", "slow-sync", "failing-sync", "power"),
    *("clock", "wipe", "flip", "snapshot-kill", "grow", "rolling", "upgrade"),
)
"""The kinds that ``--kind all`` runs. It omits kinds that are a subset of another."""
