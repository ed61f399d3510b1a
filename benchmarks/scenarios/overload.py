"""Acknowledged appends under an open-loop load above the capacity, from clients that time out after 10 s and retry.

Each case starts new servers and limits either their disks or their CPU time. It measures the capacity with closed-loop
clients, and then offers a multiple of it. The CPU quotas need root. The exit code is 1 if a case misses the target.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.machine import raise_file_limit
from benchmarks.systems.base import SystemUnderTest, leader_system
from benchmarks.systems.cpu_quota import limit_cpu
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, ROOT, running, running_server

TARGET_PERCENT = 70
DISK_BYTES_PER_S = 4_000_000
SYNC_LATENCY_US = 2_000
CORES = 0.1
"""The CPU quota of each server process. It leaves the generator enough time to offer many times the capacity."""
QUOTA_PERIOD_US = 10_000
CAPACITY_WARM_UP_S = 1
CAPACITY_S = 4
STREAM = "overload"


class Bottleneck(NamedTuple):
    """The workload that saturates a resource."""

    body_bytes: int
    connections: int
    """The number of closed-loop clients with which the capacity is measured."""


BOTTLENECKS = {"disk": Bottleneck(body_bytes=8192, connections=64), "cpu": Bottleneck(body_bytes=100, connections=256)}
TOPOLOGIES = ("node", "cluster", "gateway")
CASES = [f"{bottleneck}-{topology}" for bottleneck in BOTTLENECKS for topology in TOPOLOGIES]


def compile_c(source: str, directory: Path, *flags: str) -> Path:
    """Compile a file of ``benchmarks/`` into ``directory``, and return the path of the result."""
    output = directory / Path(source).stem
    subprocess.run(["cc", "-O2", "-Wall", "-Wextra", *flags, "-o", output, ROOT / "benchmarks" / source], check=True)
    return output


def current_term(cluster: LocalCluster) -> int:
    """Return the highest term that the nodes' readiness endpoints report."""
    reports = "".join(cluster.get_ops(name, 0, "/readyz?verbose") for name in cluster.names)
    return max(int(term) for term in re.findall(r"term (\d+)", reports))


@contextlib.contextmanager
def running_topology(topology: str, directory: Path) -> Iterator[tuple[SystemUnderTest, list[int]]]:
    """Run one node, three nodes, or a gateway and a node. Yield the server for clients, and all process IDs."""
    if topology == "cluster":
        with running_cluster(folder=directory) as cluster:
            term = current_term(cluster)
            yield leader_system(cluster), list(cluster.pids.values())
            if current_term(cluster) != term:
                raise LoadError("an election occurred under load")
        return
    with running_server(folder=directory / "node") as server:
        node = SystemUnderTest("node", server)
        if topology == "node":
            yield node, [node.pid]
            return
        with running(GatewayServer(directory / "gateway", [f"{LOOPBACK}:{server.ports['grpc']}"])) as process:
            gateway = SystemUnderTest("gateway", process)
            yield gateway, [gateway.pid, node.pid]


@contextlib.contextmanager
def running_case(case: str, directory: Path) -> Iterator[SystemUnderTest]:
    """Run the servers of a case with their bottleneck, and yield the one that clients connect to."""
    bottleneck, topology = case.split("-")
    environment = {}
    if bottleneck == "disk":
        environment = {
            "LD_PRELOAD": str(compile_c("systems/sync_throttle.c", directory, "-shared", "-fPIC")),
            "SYNC_BYTES_PER_S": str(DISK_BYTES_PER_S),
            "SYNC_LATENCY_US": str(SYNC_LATENCY_US),
        }
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, environment):
            system, pids = stack.enter_context(running_topology(topology, directory))
        system.create(STREAM, "application/octet-stream")
        if bottleneck == "cpu":
            stack.enter_context(limit_cpu(pids, CORES, QUOTA_PERIOD_US))
        yield system


def run_load(
    generator: Path, port: int, body_bytes: int, seconds: int, *, rate: float = 0, connections: int = 0
) -> list[dict[str, int]]:
    """Run the generator with either a rate or a number of closed-loop clients, and return its counts by second."""
    arguments = [generator, port, f"/v1/stream/{STREAM}", body_bytes, seconds, rate, connections]
    output = subprocess.check_output([str(argument) for argument in arguments], timeout=seconds + 60)
    return [json.loads(line) for line in output.splitlines()]


def measure(case: str, load_factor: float, seconds: int) -> float:
    """Run a case, and return its acknowledged appends as a percentage of the capacity."""
    body_bytes, connections = BOTTLENECKS[case.partition("-")[0]]
    with tempfile.TemporaryDirectory(prefix="overload-") as name, running_case(case, Path(name)) as system:
        generator = compile_c("loadgen/retry_load.c", Path(name))
        probe = run_load(generator, system.port, body_bytes, CAPACITY_WARM_UP_S + CAPACITY_S, connections=connections)
        capacity = sum(counts["acknowledged"] for counts in probe[CAPACITY_WARM_UP_S:]) / CAPACITY_S
        by_second = run_load(generator, system.port, body_bytes, seconds, rate=load_factor * capacity)
        return report(case, capacity, by_second)  # A server with a long queue may fail to stop cleanly.


def report(case: str, capacity: float, by_second: list[dict[str, int]]) -> float:
    """Print the counts of an overload, and return its acknowledged appends as a percentage of the capacity."""
    seconds = len(by_second)
    totals = Counter[str]()
    for counts in by_second:
        totals.update(counts)
    percent = 100 * totals["acknowledged"] / seconds / capacity
    print(f"{case}: {percent:.0f}% of {capacity:,.0f} appends/s; load average {os.getloadavg()[0]:.1f}")
    print("  % by second:", *(round(100 * counts["acknowledged"] / capacity) for counts in by_second))
    rates = ", ".join(f"{totals[key] / seconds:,.0f} {key}" for key in ("started", "rejected", "timed_out", "broken"))
    print(f"  attempts per second: {rates}")
    print(f"  mean latency of acknowledged attempts: {totals['latency_ms'] / max(1, totals['acknowledged']):,.0f} ms")
    return percent


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.overload", description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES, help="cases to run (default all)")
    parser.add_argument("--load-factor", type=float, default=3, help="new appends per capacity (default 3)")
    parser.add_argument("--seconds", type=int, default=30, help="duration of the overload (default 30)")
    options = parser.parse_args()
    raise_file_limit()
    percentages = [measure(case, options.load_factor, options.seconds) for case in options.cases]
    return int(min(percentages) < TARGET_PERCENT)


if __name__ == "__main__":
    sys.exit(main())
