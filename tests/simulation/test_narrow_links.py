"""Scripted runs on links that need several timeouts to carry one append."""

import asyncio
from itertools import permutations

import pytest

from durable_streams_cluster.common.errors import OutcomeUnknown
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.outcomes import Appended
from tests.simulation.clients import TEXT
from tests.simulation.cluster import Cluster
from tests.simulation.node import LIMITS, Node
from tests.simulation.test_scenarios import request, run_scenario

BYTES_PER_S = 100 * KIB


async def narrow_all_links(cluster: Cluster) -> None:
    await request(
        cluster.nodes[0], lambda process: process.streams.submit(Create("s", TEXT, None, None, False, b"", None))
    )
    for one, other in permutations(cluster.nodes, 2):
        cluster.network.bytes_per_s[one.name, other.name] = BYTES_PER_S


async def append(node: Node, size: int) -> object:
    return await request(
        node, lambda process: process.streams.submit(Append("s", TEXT, bytes(size), False, None, None))
    )


@pytest.mark.parametrize("size", [900 * KIB, 2 * MIB], ids=["raft-lane", "bulk-lane"])
@pytest.mark.parametrize("origin", [0, 1], ids=["leader", "follower"])
@pytest.mark.slow
def test_slow_append_is_sent_once_and_commits_without_election(origin: int, size: int) -> None:
    assert size / BYTES_PER_S > LIMITS.proposal_timeout_s

    async def main(cluster: Cluster) -> None:
        await narrow_all_links(cluster)
        core = cluster.nodes[0].core
        assert core is not None
        term = core.term
        large = asyncio.ensure_future(append(cluster.nodes[origin], size))
        await asyncio.sleep(1)
        assert isinstance(await append(cluster.nodes[origin], 1), Appended)
        assert isinstance(await large, Appended)
        assert core.term == term
        assert max(cluster.network.sent_bytes.values()) < 1.5 * size

    run_scenario(main)


def test_link_that_dies_during_slow_transfer_is_detected() -> None:
    async def main(cluster: Cluster) -> None:
        await narrow_all_links(cluster)
        leader = cluster.nodes[0]
        large = asyncio.ensure_future(append(leader, 2 * MIB))
        await asyncio.sleep(10)
        cluster.faults.isolate([leader])
        await asyncio.wait_for(cluster.observer.next_leader(), 3.5)
        with pytest.raises(OutcomeUnknown):
            await asyncio.wait_for(large, LIMITS.proposal_timeout_s + 2)

    run_scenario(main)
