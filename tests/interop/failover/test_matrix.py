"""Every official client, through every route, under every fault."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.interop.failover import faults
from tests.interop.failover.clients import CLIENTS, PROTECTED_AI_SDK
from tests.interop.failover.deployment import Deployment, running_deployment
from tests.interop.failover.workload import Cell, Workload, running_workload
from tests.robustness.chaos.cluster import Node
from tests.support.gateway_process import GatewayServer

pytestmark = pytest.mark.nightly(part="failover")

SHARD = 1
"""The shard that stores all streams and suffers the faults."""


@dataclass(frozen=True)
class Roles:
    """The nodes of a test. Clients connect to ``follower`` and ``other_shard_node``."""

    leader: Node
    follower: Node
    second_follower: Node
    other_shard_node: Node


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with running_deployment(tmp_path, shards=2, namespaces=True) as deployment:
        yield deployment


@pytest.fixture
def roles(deployment: Deployment) -> Roles:
    leader = deployment.leader(SHARD)
    follower, second_follower = deployment.other_members(leader)
    return Roles(leader, follower, second_follower, deployment.cluster.members(0)[0])


@contextlib.contextmanager
def running_matrix(deployment: Deployment, roles: Roles, gateways: Sequence[GatewayServer]) -> Iterator[Workload]:
    """Run each client through each route. Clients connect to the first gateway, and nginx to the others."""
    routes = {
        "follower": roles.follower.url,
        "gateway": gateways[0].url,
        "other shard": roles.other_shard_node.url,
        "nginx": deployment.start_nginx(gateways[1:]),
    }
    for server in (roles.other_shard_node, *gateways):
        deployment.wait_until_serving(server)
    clients = (*CLIENTS, PROTECTED_AI_SDK)
    cells = [Cell(client, route, url, url, SHARD) for client in clients for route, url in routes.items()]
    with running_workload(deployment, cells) as workload:
        workload.allow_messages()
        workload.wait_for_progress()
        deployment.make_leader(roles.leader)
        yield workload


@pytest.mark.parametrize(
    "inject", [faults.kill_leader, faults.pause_leader, faults.cut_leader_from_peers, faults.isolate_leader]
)
def test_clients_survive_leader_failure(
    deployment: Deployment, roles: Roles, inject: Callable[[Deployment, Workload, Node], None]
) -> None:
    with running_matrix(deployment, roles, deployment.start_gateways(3, deployment.nodes)) as workload:
        inject(deployment, workload, roles.leader)
        workload.check()


def test_clients_survive_kill_of_linked_follower(deployment: Deployment, roles: Roles) -> None:
    """The gateways have one target, a follower. They and the other shard's node can reach the shard only through it."""
    victim = roles.second_follower
    network = deployment.network
    deployment.make_leader(roles.leader)
    for index, node in enumerate(deployment.nodes):
        if node is not victim:
            network.drop_from_host(index, node.ports["grpc"])
    for member in deployment.other_members(victim):
        network.cut(deployment.nodes.index(member), deployment.nodes.index(roles.other_shard_node))

    with running_matrix(deployment, roles, deployment.start_gateways(3, [victim])) as workload:
        with faults.paused([roles.leader]):
            workload.wait_for_writes_in_flight(SHARD)
            victim.kill()
        network.heal()
        workload.wait_for_progress()
        victim.start()
        workload.wait_for_progress()
        workload.check()


def test_clients_survive_rolling_restart(deployment: Deployment, roles: Roles) -> None:
    """All nodes and both gateways behind nginx restart. A node's own clients finish before its turn."""
    gateways = deployment.start_gateways(3, deployment.nodes)
    entry_nodes = [roles.follower, roles.other_shard_node]
    other_nodes = [node for node in deployment.nodes if node not in entry_nodes]
    with running_matrix(deployment, roles, gateways) as workload:
        faults.restart_in_turn(deployment, workload, [*other_nodes, *gateways[1:]], SHARD)
        workload.check([cell for cell in workload.active_cells if cell.label in ("follower", "other shard")])
        faults.restart_in_turn(deployment, workload, entry_nodes, SHARD)
        workload.check()
