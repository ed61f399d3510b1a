"""The complete official suite against each multi-node topology.

``make test`` runs it against a single node with ``python -m tests.conformance``. Each test here starts its own cluster:
the suite names its streams after the current millisecond, so concurrent runs cannot share one.
"""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from durable_streams_client import Client
from durable_streams_proto.slots import SlotMap
from tests.conformance import runner
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.load_balancer import running_load_balancer
from tests.support.server_process import Server, running


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with running_cluster(**runner.SETTINGS) as started:
        yield started


def running_gateway(folder: Path, targets: Sequence[str]) -> contextlib.AbstractContextManager[Server]:
    return running(GatewayServer(folder, targets, ["--long-poll-timeout", runner.SETTINGS["long_poll_timeout"]]))


def assert_conforms(url: str) -> None:
    outcome = runner.run(url)
    slowest = [f"{ms} ms: {test}" for ms, test in outcome.slowest]
    assert outcome.green, "\n\n".join([str(outcome), *outcome.problems, *slowest])


def assert_conforms_behind_load_balancer(urls: Sequence[str]) -> None:
    with running_load_balancer(urls) as balancer:
        assert_conforms(balancer.url)
        assert min(balancer.requests.values()) > runner.EXPECTED_TESTS, balancer.requests


@pytest.mark.nightly(part="conformance")
def test_three_nodes_behind_load_balancer(cluster: LocalCluster) -> None:
    assert_conforms_behind_load_balancer(cluster.urls)


@pytest.mark.integration
def test_one_gateway(cluster: LocalCluster, tmp_path: Path) -> None:
    with running_gateway(tmp_path, cluster.targets) as gateway:
        assert_conforms(gateway.url)


@pytest.mark.nightly(part="conformance")
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_one_node_of_three(cluster: LocalCluster, role: str) -> None:
    leader = cluster.names.index(cluster.leader())
    assert_conforms(cluster.urls[leader if role == "leader" else leader - 1])


@pytest.mark.nightly(part="conformance")
def test_two_gateways_behind_load_balancer(cluster: LocalCluster, tmp_path: Path) -> None:
    # The gateways connect to different nodes first.
    rotated = [*cluster.targets[1:], cluster.targets[0]]
    with running_gateway(tmp_path / "1", cluster.targets) as first, running_gateway(tmp_path / "2", rotated) as second:
        assert_conforms_behind_load_balancer([first.url, second.url])


@pytest.mark.nightly(part="sharding")
@pytest.mark.parametrize("endpoint", ["node", "gateway"])
def test_four_shards(endpoint: str, tmp_path: Path) -> None:
    with running_cluster(folder=tmp_path, shards=4, **runner.SETTINGS) as cluster, contextlib.ExitStack() as stack:
        url = cluster.url
        if endpoint == "gateway":
            url = stack.enter_context(running_gateway(tmp_path / "gateway", cluster.targets)).url
        assert_conforms(url)
        # The suite leaves most of its forks behind, and three in four have their source on another shard.
        shard_of = SlotMap.even(cluster.shards).shard_of
        forks = asyncio.run(list_forks(url))
        assert sum(shard_of(fork) != shard_of(source) for fork, source in forks.items()) >= 10, forks


async def list_forks(url: str) -> dict[str, str]:
    """Return the source of every fork, by the fork's path."""
    async with Client(url) as client:
        return {stream.path: stream.forked_from async for stream in client.list() if stream.forked_from}
