"""The context that fault injectors receive: the cluster, the workload and the environment."""

import asyncio
import dataclasses
import random

from tests.robustness.chaos.cluster import Cluster, Node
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
from tests.robustness.chaos.monitor import Injection, Monitor
from tests.robustness.chaos.network import Network
from tests.robustness.chaos.supervisor import Supervisor
from tests.robustness.chaos.workload import Workload
from tests.support.server_process import STOP_TIMEOUT_S

WRITABLE_TIMEOUT_S = 60.0
"""Time in seconds after which the run is aborted if no append succeeds.

The outage limit of each fault kind, ``FaultKind.max_outage_s``, is lower and is checked after the run.
"""
RECOVERY_APPENDS = 500
"""Number of appends that must be acknowledged before the next fault."""
TARGET_RATE = 500.0
RATE_ATTEMPTS = 5
"""The append rate per second to wait for before the next fault, and the maximum number of times to measure it.

If a busy machine never reaches the rate, the run continues anyway.
"""


@dataclasses.dataclass
class FaultContext:
    """The state of one run that is shared with the fault injectors."""

    cluster: Cluster
    monitor: Monitor
    rng: random.Random
    env: Environment
    recovery_appends: int = RECOVERY_APPENDS
    rate_attempts: int = RATE_ATTEMPTS
    workload: Workload | None = None
    """The workload, once it has been created."""
    supervisor: Supervisor | None = None
    """The supervisor, for fault kinds in which nodes may exit."""
    violations: list[str] = dataclasses.field(default_factory=list)
    """Violations that the fault injectors found."""

    @property
    def net(self) -> Network:
        assert isinstance(self.env, NetworkEnvironment)
        return self.env.net

    @property
    def disks(self) -> DiskEnvironment:
        assert isinstance(self.env, DiskEnvironment)
        return self.env

    @property
    def power(self) -> PowerLossEnvironment:
        assert isinstance(self.env, PowerLossEnvironment)
        return self.env

    @property
    def clocks(self) -> ClockEnvironment:
        assert isinstance(self.env, ClockEnvironment)
        return self.env

    @property
    def builds(self) -> UpgradeEnvironment:
        assert isinstance(self.env, UpgradeEnvironment)
        return self.env

    @property
    def snapshot_env(self) -> SnapshotEnvironment:
        assert isinstance(self.env, SnapshotEnvironment)
        return self.env

    @property
    def scaling_env(self) -> ScalingEnvironment:
        assert isinstance(self.env, ScalingEnvironment)
        return self.env

    async def sleep(self, seconds: float) -> None:
        """Keep the current fault in effect for the given time."""
        await asyncio.sleep(seconds)

    async def expect_exit(self, node: Node, code: int) -> None:
        """Wait for a node to exit, and record a violation unless its exit code is ``code``."""
        assert node.process is not None
        actual = await asyncio.to_thread(node.process.wait, STOP_TIMEOUT_S)
        if actual != code:
            self.violations.append(
                f"{node.name} exited with code {actual}, expected {code}: {node.process.stderr[-2000:]}"
            )

    async def wait_writable(self, injection: Injection) -> None:
        """Wait until appends are acknowledged again."""
        if not await self.monitor.wait_writable(WRITABLE_TIMEOUT_S):
            raise AssertionError(f"{injection.kind} of {injection.targets}: no append within {WRITABLE_TIMEOUT_S:g} s")

    async def wait_recovered(self, injection: Injection, *, end_fault: bool = True) -> None:
        """Wait until all nodes follow one leader and appends succeed, so that the next fault can be injected."""
        await self.cluster.wait_for_common_leader()
        if self.cluster.shard_count > 1:
            assert self.workload is not None
            await self.workload.wait_routable()
        for _ in range(self.rate_attempts):
            self.monitor.reset_rate()
            await self.monitor.wait_for_acks(self.recovery_appends)
            if self.monitor.rate >= TARGET_RATE:
                break
        if end_fault:
            self.monitor.end_fault()
        injection.leader_changes = self.cluster.count_leader_changes(injection.at)
