"""Tests for the layout of a local cluster."""

import pytest

from durable_streams_client.cli.main import build_parser
from durable_streams_cluster.cli.devcluster.plan import plan_cluster
from durable_streams_cluster.cli.serve import load_node_config
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.schema import LISTENERS


def test_derives_ports_and_directories() -> None:
    layout = plan_cluster(3, "./data", 4437)
    assert [(node.name, node.url, node.data_dir) for node in layout.nodes] == [
        ("n1", "http://127.0.0.1:4437", "./data/n1"),
        ("n2", "http://127.0.0.1:4447", "./data/n2"),
        ("n3", "http://127.0.0.1:4457", "./data/n3"),
    ]
    assert [layout.nodes[2].address(listener) for listener in ("http", "grpc", "peer", "ops")] == [
        f"127.0.0.1:{port}" for port in (4457, 4458, 4459, 4460)
    ]


@pytest.mark.parametrize("count", [1, 3, 5])
def test_node_arguments_are_valid_for_serve(count: int) -> None:
    layout = plan_cluster(count, "/tmp/some data/", 5000)
    configs = [load_node_config(*build_parser().resolve(layout.arguments(node)), {}) for node in layout.nodes]
    assert [config.node for config in configs] == [node.name for node in layout.nodes]
    assert [config.data_dir for config in configs] == [f"/tmp/some data/n{number + 1}" for number in range(count)]
    assert len({config.initial_cluster for config in configs}) == 1
    assert [member.peer.port for member in configs[0].initial_cluster] == [5002 + 10 * index for index in range(count)]
    assert [config.listen.peer for config in configs] == [member.peer for member in configs[0].initial_cluster]


def test_shard_processes_listen_where_plan_expects() -> None:
    layout = plan_cluster(3, "d", 5000, shards=4)
    for process in layout.processes:
        config = load_node_config(*build_parser().resolve(layout.arguments(process)), {})
        assert config.data_dir == f"d/{process.name}/shard-{process.shard}-of-4"
        assert [str(getattr(config.listen, name)) for name in LISTENERS] == list(map(process.address, LISTENERS))
        members = layout.groups[config.shard]
        assert [member.peer.port for member in config.initial_cluster] == [member.port("peer") for member in members]


@pytest.mark.parametrize(("count", "majority"), [(1, 1), (3, 2), (5, 3)])
def test_quorum_size(count: int, majority: int) -> None:
    assert plan_cluster(count, "d", 1000).quorum == majority


@pytest.mark.parametrize(
    ("count", "base", "expected"),
    [
        (
            2,
            4437,
            "--nodes 2: an even size adds no fault tolerance: the quorum of 2 is 2, so it tolerates 0 failures",
        ),
        (
            4,
            4437,
            "the quorum of 4 is 3, so it tolerates 1 failure, the same as a cluster of 3; use 1, 3 or 5",
        ),
        (7, 4437, "--nodes 7: every node stores all data"),
        (0, 4437, "--nodes 0: a cluster needs at least one node"),
        (-3, 4437, "--nodes -3: a cluster needs at least one node"),
        (3, 0, "--base-port 0: three nodes would use ports 0 to 23"),
        (5, 65_500, "--base-port 65500: five nodes would use ports 65500 to 65543, but ports must be from 1 to 65535"),
    ],
)
def test_rejects_invalid_size_or_ports(count: int, base: int, expected: str) -> None:
    with pytest.raises(ConfigError, match=r".") as raised:
        plan_cluster(count, "d", base)
    assert expected in str(raised.value)


def test_rejects_empty_data_dir() -> None:
    with pytest.raises(ConfigError, match="--data-dir: must not be empty"):
        plan_cluster(3, "", 4437)
