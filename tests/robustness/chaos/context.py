"""The context that fault injectors receive: the cluster, the workload and the environment."""

import asyncio
import dataclasses
import random

from tests.robustness.chaos.cluster import Cluster, Node
from tests.robustness.chaos.environments import Builds, Changing, Clocks, Disks, Growing, Networks, Power, World
from tests.robustness.chaos.monitor import Injection, Pulse
from tests.robustness.chaos.network import Network
from tests.robustness.chaos.supervisor import Keeper
from tests.robustness.chaos.workload import Load
from tests.support.server_process import STOP_LIMIT

WRITABLE_LIMIT = 60.0
"""Time in seconds after which the run fails if no append succeeds. The bounds in ``kinds`` are much lower."""
CALM = 500
"""Number of appends that must be acknowledged before the next fault."""
RATE, TRIES = 500.0, 5
"""Appends per second to reach before the next fault, and the number of attempts. A busy machine may stay below it."""


@dataclasses.dataclass
class Scene:
    """The state of one run that is shared with the fault injectors."""

    cluster: Cluster
    pulse: Pulse
    chance: random.Random
    world: World
    calm_appends: int = CALM
    tries: int = TRIES
    load: Load | None = None
    """The workload, once it has been created."""
    keeper: Keeper | None = None
    """The supervisor, for fault kinds in which nodes may exit."""
    wrong: list[str] = dataclasses.field(default_factory=list)
    """Violations that the fault injectors found."""

    @property
    def net(self) -> Network:
        assert isinstance(self.world, Networks)
        return self.world.net

    @property
    def disks(self) -> Disks:
        assert isinstance(self.world, Disks)
        return self.world

    @property
    def power(self) -> Power:
        assert isinstance(self.world, Power)
        return self.world

    @property
    def clocks(self) -> Clocks:
        assert isinstance(self.world, Clocks)
        return self.world

    @property
    def builds(self) -> Builds:
        assert isinstance(self.world, Builds)
        return self.world

    @property
    def changing(self) -> Changing:
        assert isinstance(self.world, Changing)
        return self.world

    @property
    def growing(self) -> Growing:
        assert isinstance(self.world, Growing)
        return self.world

    async def wait(self, seconds: float) -> None:
        """Keep the current fault in effect for the given time."""
        await asyncio.sleep(seconds)

    async def ended(self, node: Node, code: int) -> None:
        """Wait for a node to exit, and record a violation unless its exit code is ``code``."""
        assert node.process is not None
        found = await asyncio.to_thread(node.process.wait, STOP_LIMIT)
        if found != code:
            self.wrong.append(f"{node.name} exited with code {found}, expected {code}: {node.process.errors[-2000:]}")

    async def writable(self, injection: Injection) -> None:
        """Wait until appends are acknowledged again."""
        if not await self.pulse.writable(WRITABLE_LIMIT):
            raise AssertionError(f"{injection.kind} of {injection.targets}: no append within {WRITABLE_LIMIT:g} s")

    async def calm(self, injection: Injection, *, settle: bool = True) -> None:
        """Wait until all nodes follow one leader and appends succeed, so that the next fault can be injected."""
        await self.cluster.agree()
        for _ in range(self.tries):
            self.pulse.measure()
            await self.pulse.more(self.calm_appends)
            if self.pulse.rate >= RATE:
                break
        if settle:
            self.pulse.settle()
        injection.changes = self.cluster.changed_since(injection.at)
