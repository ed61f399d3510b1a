"""Tests for the division of a host's configuration among its shards."""

import pytest

from durable_streams_cluster.cli.devcluster.plan import plan_cluster
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import MIB, DiskPlan, Limits
from durable_streams_cluster.config.gateway import MAX_WORKERS, GatewayConfig
from durable_streams_cluster.config.host import shard_config
from durable_streams_cluster.config.node import Config
from durable_streams_cluster.config.schema import Address


def derive(shard: int, **flags: str) -> Config:
    values = {"shards": "4"} | {key.replace("_", "-"): value for key, value in flags.items()}
    return shard_config(Config.load(values, {}, None), shard, "dir")


@pytest.mark.parametrize(("shard", "ports"), [(0, (4439, 4440, 4441)), (3, (5039, 5040, 5041))])
def test_shards_share_public_ports_and_derive_their_own(shard: int, ports: tuple[int, int, int]) -> None:
    config = derive(shard)
    listen = config.listen
    assert (listen.http, listen.shared_grpc) == (Address("127.0.0.1", 4437), Address("127.0.0.1", 4438))
    assert (listen.peer.port, listen.ops.port, listen.grpc.port) == ports
    assert (config.shard, config.is_supervisor, config.data_dir) == (shard, False, "dir")


def test_ports_collide_neither_with_local_cluster_nor_with_gateway() -> None:
    plan = plan_cluster(5, "d", 4437, shards=64)
    gateway = GatewayConfig.load({}, {}, None)
    ports = [gateway.http.port, gateway.http.port + 1, *range(gateway.ops.port, gateway.ops.port + MAX_WORKERS)]
    ports += [node.port(listener) for node in plan.nodes for listener in ("http", "grpc")]
    ports += [process.port(listener) for process in plan.processes for listener in ("grpc", "peer", "ops")]
    assert len(set(ports)) == len(ports)


def test_translates_initial_cluster() -> None:
    config = derive(2, initial_cluster="n1=a:4439,n2=[::1]:5000")
    assert [(member.node, str(member.peer)) for member in config.initial_cluster] == [
        ("n1", "a:4839"),
        ("n2", "[::1]:5400"),
    ]
    assert list(map(str, config.directory)) == ["a:4439", "[::1]:5000"]


def test_translates_join() -> None:
    config = derive(1, join="a:4439", advertise="d")
    assert list(map(str, config.join)) == ["a:4639"]
    assert list(map(str, config.directory)) == ["a:4439", "d:4439"]


def test_divides_memory_and_connections() -> None:
    limits = derive(1, memory_budget="2GiB", max_connections="1000", max_unauthenticated_connections="2").limits
    assert (limits.memory_budget, limits.max_connections, limits.max_unauthenticated_connections) == (512 * MIB, 250, 1)


def test_default_memory_budget_grows_to_fit_largest_append() -> None:
    assert derive(0).limits.memory_budget == 192 * MIB
    assert derive(0, shards="2").limits.memory_budget == 256 * MIB


def test_shards_keep_whole_disk_reserve_free_and_use_their_share() -> None:
    alone = DiskPlan.for_disk(Limits(memory_budget=2048 * MIB), 2**40)
    shared = DiskPlan.for_disk(derive(0, memory_budget="8GiB").limits, 2**40)
    assert (shared.reserve, shared.flush_bytes) == (alone.reserve, alone.flush_bytes // 4)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"peer": "127.0.0.1:0"}, r"peer \(flag --peer\): port 0 cannot be used with --shards"),
        ({"ops": "127.0.0.1:65000"}, r"ops \(flag --ops\): the ops listener of shard 3 would use port 65600"),
        ({"http": "127.0.0.1:4641"}, "the grpc listener of shard 1 would use 127.0.0.1:4641, which --http uses"),
        ({"join": "a:65000"}, "the peer port of a:65000 is too high for 4 shards"),
        ({"memory_budget": "512MiB"}, "4 shards divide this budget.*raise it to 768MiB"),
    ],
)
def test_rejects_configuration_that_cannot_be_divided(flags: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        derive(0, **flags)
