"""Measure how throughput grows with the number of shards.

Each shard has --nodes members, one gateway worker and --writers connections or chats. The writers send random paths
to the gateway, so every worker routes to every shard. Each server process gets the same CPU quota and therefore acts as
one slow core, which lets a small machine model a large cluster. The quotas require root, and must leave CPU time for
the load generator. The shard counts alternate, and the table shows the medians of all rounds.

A trial with quotas is discarded unless its busiest processes, one per shard, were throttled in 90 % of the scheduler's
periods. Otherwise something other than the quota limited it. The results say nothing about latency.
"""

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.loadgen import pipelined, tokens
from benchmarks.loadgen.workloads import RECORD_BYTES, total_stream_bytes
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.systems.base import SystemUnderTest
from benchmarks.systems.cpu_quota import CpuQuota, Periods, limit_cpu
from tests.support.cluster_process import running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import cpu_s, running

SETUP_CONNECTIONS = 64
STREAMS = 1024
"""The number of streams that receive plain appends. It is large, so that the shards get similar shares."""
PREFIX = "scaling/"
WARM_UP_S = 2
MIN_THROTTLED_FRACTION = 0.9


class Deployment(NamedTuple):
    """A running cluster and its gateway. ``pids`` are the processes that serve requests."""

    shards: int
    gateway: SystemUnderTest
    pids: list[int]


class Result(NamedTuple):
    """The outcome of one trial. ``cores`` is the CPU use of all server processes."""

    appends_per_s: float
    cores: float
    throttled_fraction: float | None


@contextlib.contextmanager
def running_deployment(directory: Path, nodes: int, shards: int) -> Iterator[Deployment]:
    """Run a cluster and a gateway with one worker per shard, and create the streams for plain appends."""
    with running_cluster(nodes, directory / "cluster", shards=shards) as cluster:
        server = GatewayServer(directory / "gateway", cluster.targets, ["--workers", str(shards)])
        with running(server):
            gateway = SystemUnderTest("gateway", server)
            children = Path(f"/proc/{gateway.pid}/task/{gateway.pid}/children").read_text().split()
            paths = (f"/v1/stream/{PREFIX}{index}" for index in range(STREAMS))
            requests = (pipelined.encode_request("PUT", path, "text/plain", b"") for path in paths)
            asyncio.run(pipelined.send(gateway.port, requests, SETUP_CONNECTIONS, pipelined.Progress(), 1))
            workers = [int(pid) for pid in children] or [gateway.pid]
            yield Deployment(shards, gateway, [*cluster.pids.values(), *workers])


def throttled_fraction(quotas: Sequence[CpuQuota], before: Sequence[Periods], shards: int) -> float | None:
    """Return the mean fraction of periods since ``before`` in which the ``shards`` busiest processes were throttled."""
    pairs = zip(before, (quota.periods() for quota in quotas), strict=True)
    fractions = [(new.throttled - old.throttled) / max(1, new.total - old.total) for old, new in pairs]
    return statistics.mean(sorted(fractions)[-shards:]) if fractions else None


def measure_appends(deployment: Deployment, quotas: Sequence[CpuQuota], writers: int, seconds: float) -> Result:
    """Run closed-loop 100-byte appends, and verify that the acknowledged bytes were stored."""
    gateway = deployment.gateway
    load = [gateway.server.url], "append.lua", [f"/v1/stream/{PREFIX}", str(STREAMS)]
    bytes_before = total_stream_bytes(gateway, PREFIX, STREAMS)
    warm_up = wrk(*load, writers, WARM_UP_S)
    periods = [quota.periods() for quota in quotas]
    started_s = time.monotonic()
    cpu_before_s = sum(map(cpu_s, deployment.pids))
    measured = wrk(*load, writers, seconds)
    cores = (sum(map(cpu_s, deployment.pids)) - cpu_before_s) / (time.monotonic() - started_s)
    result = Result(measured["rate"], cores, throttled_fraction(quotas, periods, deployment.shards))
    acknowledged_bytes = (warm_up["succeeded"] + measured["succeeded"]) * RECORD_BYTES
    if measured["failed"] or total_stream_bytes(gateway, PREFIX, STREAMS) - bytes_before < acknowledged_bytes:
        raise LoadError("appends failed, or acknowledged bytes are missing")
    return result


def measure_tokens(deployment: Deployment, quotas: Sequence[CpuQuota], writers: int, seconds: float) -> Result:
    """Run more chats than the deployment sustains, and count the appends that reach their live readers."""
    endpoint = tokens.Endpoint(deployment.gateway.port, deployment.pids)
    periods = [quota.periods() for quota in quotas]
    measured = tokens.run_chats(endpoint, writers, seconds, warm_up_s=WARM_UP_S)
    fraction = throttled_fraction(quotas, periods, deployment.shards)
    return Result(measured["appends_per_s"], measured["server_cores"], fraction)


WORKLOADS = {"appends": measure_appends, "tokens": measure_tokens}


def run_trials(options: argparse.Namespace) -> dict[tuple[str, int], list[Result]]:
    """Return the valid results by workload and shard count, and print every trial to standard error."""
    results = defaultdict(list)
    for shards in options.shards * options.rounds:
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="durable-streams-")))
            deployment = stack.enter_context(running_deployment(directory, options.nodes, shards))
            limited_pids = deployment.pids if options.quota else []
            quotas = stack.enter_context(limit_cpu(limited_pids, options.quota, options.period_ms * 1000))
            for workload in options.workloads:
                result = WORKLOADS[workload](deployment, quotas, options.writers * shards, options.seconds)
                is_valid = result.throttled_fraction is None or result.throttled_fraction >= MIN_THROTTLED_FRACTION
                print(f"{workload}, {shards} shards: {result}{'' if is_valid else ' (discarded)'}", file=sys.stderr)
                if is_valid:
                    results[workload, shards].append(result)
    return results


def print_table(results: dict[tuple[str, int], list[Result]]) -> None:
    """Print the medians, and their ratios to those of the workload's smallest shard count."""
    print("| Workload | Shards | Trials | Appends/s | Ratio | CPU per append | Ratio |\n|---|---|---|---|---|---|---|")
    baselines: dict[str, tuple[float, float]] = {}
    for (workload, shards), trials in sorted(results.items()):
        rate = statistics.median(trial.appends_per_s for trial in trials)
        cpu_us = statistics.median(trial.cores / trial.appends_per_s * 1e6 for trial in trials)
        base_rate, base_cpu_us = baselines.setdefault(workload, (rate, cpu_us))
        print(
            f"| {workload} | {shards} | {len(trials)} | {rate:,.0f} | {rate / base_rate:.2f} "
            f"| {cpu_us:,.0f} µs | {cpu_us / base_cpu_us:.2f} |"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shards", type=int, nargs="+", default=[1, 4], help="shard counts (default: 1 4)")
    parser.add_argument("--nodes", type=int, default=3, help="members of each shard (default: 3)")
    parser.add_argument("--writers", type=int, default=64, help="writers per shard (default: 64)")
    parser.add_argument("--quota", type=float, default=0.1, help="cores per process; 0 for no limit (default: 0.1)")
    parser.add_argument("--period-ms", type=int, default=100, help="the period of the quota (default: 100)")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="(default: all)")
    parser.add_argument("--seconds", type=float, default=15, help="the duration of a trial (default: 15)")
    parser.add_argument("--rounds", type=int, default=3, help="trials of each configuration (default: 3)")
    print_table(run_trials(parser.parse_args()))


if __name__ == "__main__":
    main()
