"""Faults that strike while every writer has a write in flight.

Each function returns after the fault is repaired. It waits for progress both before and after the repair.
"""

import contextlib
import os
import signal
from collections.abc import Iterator, Sequence

from tests.interop.failover.deployment import Deployment
from tests.interop.failover.workload import Workload
from tests.robustness.chaos.cluster import Node
from tests.support.server_process import Server


@contextlib.contextmanager
def paused(nodes: Sequence[Node]) -> Iterator[None]:
    for node in nodes:
        node.pause()
    try:
        yield
    finally:
        for node in nodes:
            if node.running:
                node.resume()
            node.paused = False


def kill_node(workload: Workload, victim: Node, *, holding: Sequence[Node]) -> None:
    """Kill a node and restart it.

    The nodes in ``holding`` are paused just before the kill, so that the shard cannot answer the writes. If they are
    the followers, the writes are in the log and take effect after the kill, so a blind resend would duplicate them. If
    it is the victim, most writes are not yet in the log, and are lost unless they are resent.
    """
    with paused(holding):
        workload.wait_for_writes_in_flight(victim.shard)
        victim.kill()
    workload.wait_for_progress()
    victim.start()
    workload.wait_for_progress()


def kill_leader(deployment: Deployment, workload: Workload, leader: Node) -> None:
    kill_node(workload, leader, holding=deployment.other_members(leader))


def pause_leader(_deployment: Deployment, workload: Workload, leader: Node) -> None:
    with paused([leader]):
        workload.wait_for_writes_in_flight(leader.shard)
        workload.wait_for_progress()
    workload.wait_for_progress()


def cut_leader_from_peers(deployment: Deployment, workload: Workload, leader: Node) -> None:
    """Cut the leader off from its followers. Gateways and the nodes of other shards can still reach it."""
    for follower in deployment.other_members(leader):
        deployment.network.cut(deployment.nodes.index(leader), deployment.nodes.index(follower))
    _heal_after_progress(deployment, workload, leader)


def isolate_leader(deployment: Deployment, workload: Workload, leader: Node) -> None:
    """Cut the leader off from all nodes and gateways."""
    index = deployment.nodes.index(leader)
    deployment.network.drop_from_host(index)
    deployment.network.isolate(index)
    _heal_after_progress(deployment, workload, leader)


def _heal_after_progress(deployment: Deployment, workload: Workload, leader: Node) -> None:
    workload.wait_for_writes_in_flight(leader.shard)
    workload.wait_for_progress()
    assert deployment.leader(leader.shard) is not leader
    deployment.network.heal()
    deployment.wait_until_serving(leader)
    workload.wait_for_progress()


def restart_in_turn(deployment: Deployment, workload: Workload, servers: Sequence[Server], shard: int) -> None:
    """Stop each server with SIGTERM and start it again, without a delay after it is ready."""
    for server in servers:
        assert server.process is not None
        with paused([deployment.leader(shard)]):
            workload.wait_for_writes_in_flight(shard)
            os.kill(server.process.pid, signal.SIGTERM)
        assert server.process.wait() == 0, server.process.stderr[-4_000:]
        server.start()
    workload.wait_for_progress()
