"""Scripted runs of two shards: a crash after each step of a fork and of a backup, and races that seeds rarely reach."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any

import pytest

from durable_streams_client.admin.backup.coordinator import CheckpointCoordinator
from durable_streams_client.errors import AdminError
from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.raft import RaftConfig
from durable_streams_cluster.service import backup_holds, pins
from durable_streams_cluster.service.fork_protocol import AUDIT, CALL_TIMEOUT_S, AuditRequest, ForkStep
from durable_streams_cluster.streams.commands import Create, Delete, Fork
from durable_streams_cluster.streams.outcomes import Appended, Created, ForkSourceMissing, NotFound, SoftDeleted
from tests.simulation.clients import TEXT, Client
from tests.simulation.node import Node, NodeProcess
from tests.simulation.shard_state import ShardState
from tests.simulation.sharding.backups import BackupOperations, Checkpoint, recover, restore
from tests.simulation.sharding.deployment import Deployment
from tests.simulation.sharding.failover_workload import FailoverWorkload
from tests.simulation.sharding.pins import check_pins, newest_states, wait_for_cleanup
from tests.simulation.world import simulated_environment

pytestmark = pytest.mark.slow

DATA = b"inherited\n"
OUTAGE_S = 4.0
"""The downtime of a crashed node. It is long enough for the other members to finish its work."""
AUDIT_WAIT_S = 2.0
"""Virtual time within which a new pin is audited."""
TIMEOUT_S = 120.0
MEMBERS = [1, pytest.param(3, marks=pytest.mark.nightly(part="sharding"))]


class Scenario:
    """Two shards, a client, and the paths of a source on shard 0 and of its fork on shard 1."""

    def __init__(self, world: Deployment) -> None:
        self.world = world
        self.source = world.path_on(0, "source")
        self.fork = world.path_on(1, "fork")
        client = Client(world, 0, Random(0))
        client.timeout_s = 15.0
        self._send = client.retry_until_response

    async def create(self, path: str, body: bytes) -> Any:
        return await self._send(lambda streams: streams.submit(Create(path, TEXT, None, None, False, body, None)))

    async def create_fork(self) -> Any:
        command = Create(self.fork, TEXT, None, None, False, b"", Fork(self.source, None, 0))
        return await self._send(lambda streams: streams.submit(command))

    async def delete(self, path: str) -> None:
        await self._send(lambda streams: streams.submit(Delete(path)))

    async def read(self, path: str) -> Any:
        """Return the stream's content, or the rejection."""
        page = await self._send(lambda streams: streams.read(path, OffsetSentinel.START))
        return page.content if isinstance(page, Page) else page

    def crash(self, node: Node) -> None:
        """Cut the node's power, and restart it after ``OUTAGE_S``."""
        self.world.violations += check_pins(newest_states(self.world) or ())
        node.cluster.crash(node, power_loss=True)
        self.world.loop.call_later(OUTAGE_S, node.cluster.start, node)

    async def settle(self) -> list[ShardState]:
        """Wait until all nodes run and nothing is left to clean up, and return the states of the shards."""

        def serves_shard(node: Node) -> bool:
            return node.serving is not None and not node.serving.driver.group.is_awaiting_slots

        await self.world.wait_until(lambda: all(map(serves_shard, self.world.nodes)), 0.0, TIMEOUT_S)
        return await wait_for_cleanup(self.world, TIMEOUT_S)

    def fork_follower(self) -> NodeProcess:
        cluster = self.world.clusters[1]
        return next(node.serving for node in cluster.nodes if node is not cluster.leader and node.serving)


def run_scenario(main: Callable[[Scenario], Coroutine[Any, Any, None]], member_counts: tuple[int, int]) -> None:
    """Run ``main`` without random faults, once the source exists."""

    async def run(world: Deployment) -> None:
        world.settings = RaftConfig(cache_bytes=0)  # A follower then needs a snapshot once the log is compacted.
        world.heal()
        scenario = Scenario(world)
        async with asyncio.timeout(TIMEOUT_S):
            await scenario.create(scenario.source, DATA)
            await main(scenario)
        assert world.violations == []

    with simulated_environment() as loop:
        pins.AUDIT_DELAY_MS = 0
        backup_holds.MAX_HOLD_MS = 2_000
        loop.run_until_complete(run(Deployment(1, loop, Random(1), member_counts)))
        assert loop.failures == []


@pytest.mark.parametrize("members", MEMBERS)
@pytest.mark.parametrize("step", ForkStep)
def test_fork_survives_crash_after_step(step: ForkStep, members: int) -> None:
    async def main(scenario: Scenario) -> None:
        world = scenario.world
        victim = scenario.world.pause_after(step)
        victim.add_done_callback(lambda _: scenario.crash(victim.result().node))
        assert isinstance(await scenario.create_fork(), Created)
        await world.wait_until(lambda: world.coverage[f"fork step {ForkStep.AUDIT_APPLIED}"], 0.0, TIMEOUT_S)
        await scenario.delete(scenario.source)
        assert await scenario.read(scenario.source) == SoftDeleted()
        assert await scenario.read(scenario.fork) == DATA
        await scenario.delete(scenario.fork)
        await scenario.settle()
        assert await scenario.read(scenario.source) == NotFound()
        assert await scenario.create_fork() == ForkSourceMissing()
        await scenario.settle()
        assert await scenario.read(scenario.fork) == NotFound()
        assert victim.done()

    run_scenario(main, (members, members))


@pytest.mark.parametrize("members", MEMBERS)
@pytest.mark.parametrize("victim", ["coordinator", "node"])
@pytest.mark.parametrize(
    "step", range(6), ids=[f"{op}-{n}" for op in ("hold", "checkpoint", "release") for n in (1, 2)]
)
def test_backup_is_consistent_after_crash_after_step(step: int, victim: str, members: int) -> None:
    """A fork and its source are deleted and recreated during the backup. If it fails, the next one must succeed."""

    async def churn(scenario: Scenario) -> None:
        while True:
            for path in (scenario.source, scenario.fork):
                await scenario.delete(path)
            await scenario.create(scenario.source, DATA)
            await scenario.create_fork()
            await asyncio.sleep(0.3)

    async def main(scenario: Scenario) -> None:
        world = scenario.world
        random = Random(step)
        steps = count()
        operations = BackupOperations(world, random)
        operations.max_delay_s = 0.5

        def on_step(process: NodeProcess) -> None:
            if next(steps) != step:
                return
            if victim == "node":
                scenario.crash(process.node)
            else:
                operations.has_crashed = True

        operations.on_step = on_step
        await scenario.create_fork()
        churning = asyncio.ensure_future(churn(scenario))
        checkpoints: list[Checkpoint] = []
        with suppress(AdminError):
            checkpoints = await CheckpointCoordinator(operations, 2, "first").take_checkpoints()
        churning.cancel()
        assert next(steps) > step
        await scenario.settle()
        checkpoints = (
            checkpoints or await CheckpointCoordinator(BackupOperations(world, random), 2, "next").take_checkpoints()
        )
        assert not list(check_pins([ShardState(checkpoint.kv) for checkpoint in checkpoints]))
        restored = Scenario(restore(world, checkpoints, random))
        await restored.settle()
        assert await restored.read(restored.fork) in (DATA, NotFound())

    run_scenario(main, (members, members))


@pytest.mark.parametrize("shard", [0, 1], ids=["source", "fork"])
@pytest.mark.parametrize("lost", ["creation", "deletion"])
def test_unsafe_recovery_repairs_pins(lost: str, shard: int) -> None:
    async def main(scenario: Scenario) -> None:
        world = scenario.world
        await scenario.read(scenario.fork)
        if lost == "deletion":
            await scenario.create_fork()
            await asyncio.sleep(AUDIT_WAIT_S)
        checkpoint = await BackupOperations(world, Random(0)).checkpoint(shard)
        await (scenario.create_fork() if lost == "creation" else scenario.delete(scenario.fork))
        await asyncio.sleep(AUDIT_WAIT_S)
        recover(world, world.nodes[shard], checkpoint, Random(0))
        await scenario.create(world.path_on(shard, "other"), b"")  # This waits for the reconciliation.
        await scenario.delete(scenario.source)
        await scenario.settle()
        has_fork = (lost, shard) in (("creation", 0), ("deletion", 1))
        assert await scenario.read(scenario.fork) == (DATA if has_fork else NotFound())
        assert await scenario.read(scenario.source) == (SoftDeleted() if has_fork else NotFound())

    run_scenario(main, (1, 1))


def test_audit_keeps_pin_of_intent() -> None:
    async def main(scenario: Scenario) -> None:
        world = scenario.world
        await scenario.read(scenario.fork)
        follower = scenario.fork_follower()
        paused = world.pause_after(ForkStep.PIN_ANSWERED)
        command = Create(scenario.fork, TEXT, None, None, False, b"", Fork(scenario.source, None, 0))
        creation = follower.request(lambda: follower.router.submit(command), 0.0, 0.0)
        await paused
        await world.wait_until(lambda: world.coverage[f"fork step {ForkStep.AUDIT_APPLIED}"], 0.0, TIMEOUT_S)
        world.loop.resume(follower)
        assert not (await creation).existed, "the leader must not have taken over, because it would pin again"
        await scenario.settle()

    run_scenario(main, (1, 3))


def test_lagging_replica_does_not_deny_fork_in_audit() -> None:
    async def main(scenario: Scenario) -> None:
        await scenario.read(scenario.fork)
        follower = scenario.fork_follower()
        leader = scenario.world.clusters[1].leader
        assert leader is not None
        assert leader.process is not None
        follower.node.disk.rejects_writes = True
        local = leader.process.streams
        command = Create(scenario.fork, TEXT, None, None, False, b"", None)
        await leader.process.request(lambda: local.submit(command), 0.0, 0.0)
        ref = leader.process.driver.group.view.find(scenario.fork)
        assert ref is not None
        request = AuditRequest(ref, scenario.fork)
        answer = follower.request(lambda: follower.shards.call(1, AUDIT, request, timeout_s=CALL_TIMEOUT_S), 0.0, 0.0)
        await asyncio.sleep(0.3)
        follower.node.disk.rejects_writes = False
        assert await answer is True

    run_scenario(main, (1, 3))


@pytest.mark.parametrize("is_recreated", [False, True], ids=["lagging replica", "recreated path"])
def test_read_that_races_deletion_of_fork_finds_no_stream(is_recreated: bool) -> None:
    """Regression: the source was dropped during the query, and the read reported its data as trimmed (410)."""

    async def main(scenario: Scenario) -> None:
        world = scenario.world
        await scenario.create_fork()
        await scenario.delete(scenario.source)
        await scenario.settle()
        reader = scenario.fork_follower()
        leader = world.clusters[1].leader
        assert leader is not None
        assert leader.process is not None
        world.network.extra_latency_s[reader.node.name, world.nodes[0].name] = 1.0
        read = reader.request(lambda: reader.router.read(scenario.fork, OffsetSentinel.START), 0.0, 0.0)
        await asyncio.sleep(0.3)
        reader.node.disk.rejects_writes = not is_recreated
        local = leader.process.streams
        command = Create(scenario.fork, TEXT, None, None, False, b"", None)
        await leader.process.request(lambda: local.submit(Delete(scenario.fork)), 0.0, 0.0)
        if is_recreated:
            await leader.process.request(lambda: local.submit(command), 0.0, 0.0)
        await asyncio.sleep(1.2)
        reader.node.disk.rejects_writes = False
        assert await read == NotFound()

    run_scenario(main, (1, 3))


@pytest.mark.parametrize("recovery", ["restart", "snapshot"])
def test_router_gets_lost_results_from_member_that_has_not_kept_them_in_memory(recovery: str) -> None:
    async def main(scenario: Scenario) -> None:
        world = scenario.world
        cluster = world.clusters[1]
        router = world.nodes[0]
        workload = FailoverWorkload(world, 1, Random(1), shard=1)
        await workload.create()
        await world.wait_until(lambda: all(node.serving for node in world.nodes), 1.0, TIMEOUT_S)
        assert router.serving is not None
        await workload.send_pipeline(router.serving)
        member = scenario.fork_follower().node
        if recovery == "snapshot":
            cluster.crash(member)
        for node in cluster.nodes:
            world.network.block((node.name, router.name), silent=True)
        pipeline = asyncio.ensure_future(workload.send_pipeline(router.serving))
        await asyncio.sleep(1.4)
        if recovery == "snapshot":
            assert cluster.leader is not None
            leader = cluster.leader.serving
            assert leader is not None
            leader.driver.compact_log(leader.driver.status().applied_index)
            command = Create(scenario.fork, TEXT, None, None, False, b"", None)
            await leader.request(lambda: leader.streams.submit(command), 0.0, 0.0)
        else:
            cluster.crash(member, power_loss=True)
        cluster.start(member)
        world.network.unblock((member.name, router.name), silent=True)
        assert {type(result) for result in await pipeline} == {Appended}
        assert world.coverage[f"session closed after {recovery}"]
        for node in cluster.nodes:
            if node is not member:
                world.network.unblock((node.name, router.name), silent=True)
        await workload.finish()

    run_scenario(main, (1, 3))
