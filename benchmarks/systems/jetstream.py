"""A local three-node NATS JetStream cluster (Debian's nats-server), which acknowledges a write before it syncs it."""

import contextlib
import json
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from benchmarks.systems.base import find_program, running_program
from tests.support.server_process import LOOPBACK, free_ports, wait_until

NODES = 3


@contextlib.contextmanager
def running_jetstream(data_dir: Path) -> Iterator[list[str]]:
    """Yield the nodes' client addresses. A node's name is its address, so that a client can connect to a leader."""
    program = find_program("nats-server")
    assert program is not None
    ports = free_ports(NODES)
    monitoring_ports = free_ports(NODES)
    routes = [f"nats://{LOOPBACK}:{port}" for port in free_ports(NODES)]
    data_dir.mkdir()
    with contextlib.ExitStack() as stack:
        for port, monitoring_port, route in zip(ports, monitoring_ports, routes, strict=True):
            node_dir = data_dir / str(port)
            command = [program, "--name", f"{LOOPBACK}:{port}", "--jetstream", "--store_dir", str(node_dir)]
            command += ["--addr", LOOPBACK, "--port", str(port), "--http_port", str(monitoring_port)]
            command += ["--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)]
            stack.enter_context(running_program(command, node_dir, monitoring_port))
        wait_until(lambda: any(map(_leads_all_nodes, monitoring_ports)), "JetStream did not elect a leader")
        yield [f"{LOOPBACK}:{port}" for port in ports]


def _leads_all_nodes(monitoring_port: int) -> bool:
    """Return whether a node can place a replica on every node. Only the metadata leader lists its followers."""
    with urllib.request.urlopen(f"http://{LOOPBACK}:{monitoring_port}/jsz", timeout=10) as response:
        followers = json.load(response).get("meta_cluster", {}).get("replicas", [])
    return [follower["current"] for follower in followers].count(True) == NODES - 1
