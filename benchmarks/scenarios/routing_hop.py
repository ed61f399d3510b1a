"""Measure the CPU cost of the routing hop, as the ratio of a routed append to a direct one.

The cluster has two single-node shards, and all streams are on shard 1. Clients connect to that shard's node
(direct), to the node of shard 0, or to a gateway. The cost is the CPU time of the shard's node plus that of the router,
per append. The routes alternate, and the table shows the medians of all rounds.
"""

import argparse
import contextlib
import itertools
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from benchmarks.loadgen import tokens
from benchmarks.loadgen.workloads import run_appends
from benchmarks.systems.base import SystemUnderTest
from durable_streams_proto.slots import SlotMap
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, cpu_s, running

ROUTING_KEY = next(key for number in itertools.count() if SlotMap.even(2).shard_of(key := f"hop{number}") == 1)
STREAMS = 64
_chat_numbers = itertools.count()

Workload = Callable[[SystemUnderTest, SystemUnderTest, float], float]
"""Takes the shard's node, the entry point and a duration in seconds. Returns the CPU seconds per append."""


@contextlib.contextmanager
def running_routes(directory: Path) -> Iterator[dict[str, SystemUnderTest]]:
    """Run the two nodes and the gateway, and yield them by the name of their route."""
    first = Server(directory / "shard-0", shards="2", shard="0")
    second = Server(directory / "shard-1", shards="2", shard="1", directory=f"{LOOPBACK}:{first.ports['peer']}")
    gateway = GatewayServer(directory / "gateway", [f"{LOOPBACK}:{second.ports['grpc']}"])
    with running(first), running(second), running(gateway):
        servers = {"direct": second, "node": first, "gateway": gateway}
        yield {name: SystemUnderTest(name, server) for name, server in servers.items()}


def measure_appends(owner: SystemUnderTest, entry: SystemUnderTest, seconds: float, *, connections: int) -> float:
    """Run closed-loop 100-byte appends."""
    pids = {owner.pid, entry.pid}
    cpu_before_s = sum(map(cpu_s, pids))
    result = run_appends(entry, f"{ROUTING_KEY}/-/", STREAMS, connections, seconds)
    return (sum(map(cpu_s, pids)) - cpu_before_s) / result["succeeded"]


def measure_chats(
    owner: SystemUnderTest, entry: SystemUnderTest, seconds: float, *, chats: int, routes_writers: bool
) -> float:
    """Run the token workload with the readers, and optionally the writers, at the entry point."""
    write_port = entry.port if routes_writers else owner.port
    endpoint = tokens.Endpoint(write_port, list({owner.pid, entry.pid}), read_port=entry.port)
    result = tokens.run_chats(endpoint, chats, seconds, flags=["--prefix", f"{ROUTING_KEY}/-/c{next(_chat_numbers)}"])
    return result["server_cores"] / result["appends_per_s"]


WORKLOADS: dict[str, Workload] = {
    "Appends, 128 connections": partial(measure_appends, connections=128),
    "Appends, 1 connection": partial(measure_appends, connections=1),
    "100 chats, readers routed": partial(measure_chats, chats=100, routes_writers=False),
    "100 chats, readers and writers routed": partial(measure_chats, chats=100, routes_writers=True),
    "500 chats, readers routed": partial(measure_chats, chats=500, routes_writers=False),
    "500 chats, readers and writers routed": partial(measure_chats, chats=500, routes_writers=True),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3, help="the duration of a trial (default: 3)")
    parser.add_argument("--rounds", type=int, default=3, help="trials of each route (default: 3)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="durable-streams-") as directory, running_routes(Path(directory)) as routes:
        owner = routes["direct"]
        for index in range(STREAMS):
            owner.create(f"{ROUTING_KEY}/-/{index}", "text/plain")
        print("| Workload | Direct | Through another shard's node | Through a gateway |\n|---|---|---|---|")
        for title, workload in WORKLOADS.items():
            costs_s = defaultdict(list)
            for name in list(routes) * options.rounds:
                costs_s[name].append(workload(owner, routes[name], options.seconds))
            direct_s, node_s, gateway_s = (statistics.median(costs_s[name]) for name in routes)
            ratios = f"{node_s / direct_s:.2f} | {gateway_s / direct_s:.2f}"
            print(f"| {title} | {direct_s * 1e6:,.0f} µs | {ratios} |", flush=True)


if __name__ == "__main__":
    main()
