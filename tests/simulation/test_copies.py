"""Scripted runs with copied and moved data directories."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from random import Random
from typing import Any

import pytest

from tests.simulation.cluster import Cluster
from tests.simulation.copies import CopiedCluster, copy_nodes, run_copy
from tests.simulation.faults import FaultInjector
from tests.simulation.node import Node
from tests.simulation.sharding.deployment import Deployment
from tests.simulation.world import World, simulated_environment

TIMEOUT_S = 60.0
SETTLE_S = 6.0
"""Virtual time within which a group elects a leader and records the addresses of its members."""


def run_scenario(main: Callable[[World], Coroutine[Any, Any, None]], member_counts: Sequence[int]) -> None:
    async def run(world: World) -> None:
        world.heal()
        await wait_until_ready(world.nodes)
        await asyncio.sleep(SETTLE_S)
        await main(world)
        assert world.violations == []

    with simulated_environment() as loop:
        world: World
        if len(member_counts) > 1:
            world = Deployment(1, loop, Random(1), member_counts)
        else:
            world = World(1, loop, Random(1), slow_replication=False, traces=False)
            cluster = Cluster(world, Random(1), member_counts[0])
            cluster.faults = FaultInjector(cluster, Random(1))
        loop.run_until_complete(run(world))
        assert loop.failures == []


async def wait_until_ready(nodes: Sequence[Node]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not all(node.serving and node.serving.core.readiness.is_ready() for node in nodes):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


def move(nodes: Sequence[Node], *, is_stated: bool) -> None:
    previous = [node.address for node in nodes]
    for node in nodes:
        node.cluster.crash(node)
        node.address = f"{node.name}:2"
        node.moved_from = previous if is_stated else ()
    for node in nodes:
        node.cluster.start(node)


def test_copy_of_a_majority_serves_and_never_dials_the_original() -> None:
    async def main(world: World) -> None:
        copied = copy_nodes(world, world.nodes[:2], Random(2))
        await run_copy(copied, SETTLE_S)
        for node in copied.nodes:  # The second start must not trust the stored addresses either.
            node.start()
        await wait_until_ready(copied.nodes)
        await asyncio.sleep(SETTLE_S)

    run_scenario(main, [3])


@pytest.mark.parametrize("members", [1, 3])
def test_copy_of_all_shards_exits_without_dialing_the_original(members: int) -> None:
    async def main(world: World) -> None:
        copied = copy_nodes(world, world.nodes, Random(2))
        await run_copy(copied, SETTLE_S)
        for cluster in copied.clusters:
            assert isinstance(cluster, CopiedCluster)
            assert "--moved-from" in cluster.exits[0]

    run_scenario(main, [members, members])


def test_partial_copy_of_shards_serves_nothing_and_dials_no_other_shard() -> None:
    async def main(world: World) -> None:
        copied = copy_nodes(world, [node for cluster in world.clusters for node in cluster.nodes[:2]], Random(2))
        for node in copied.nodes:
            node.start()
        await asyncio.sleep(SETTLE_S)
        for node in copied.nodes:
            assert node.serving is not None
            assert "moved or copied" in node.serving.core.readiness.checks["shard"]()[1]

    run_scenario(main, [3, 3])


@pytest.mark.parametrize(
    ("member_counts", "moved", "is_stated"),
    [
        pytest.param([3], slice(0, 3), False, id="all members of the only shard"),
        pytest.param([3, 3], slice(2, 4), False, id="one member of each shard"),
        pytest.param([1, 3], slice(1, 4), True, id="all members of shard 1"),
        pytest.param([3, 1], slice(0, 4), True, id="all shards"),
    ],
)
@pytest.mark.slow
def test_moved_nodes_serve_and_record_their_addresses(member_counts: list[int], moved: slice, is_stated: bool) -> None:
    async def main(world: World) -> None:
        move(world.nodes[moved], is_stated=is_stated)
        await wait_until_ready(world.nodes)
        await asyncio.sleep(SETTLE_S)
        for node in world.nodes:
            assert node.load_identity().address == node.address
            assert node.serving is not None
            if (sharded := node.serving.services.sharded) is not None:
                assert all(client.is_connected for client in sharded.clients.values())

    run_scenario(main, member_counts)
