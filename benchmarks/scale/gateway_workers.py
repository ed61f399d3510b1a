"""Row 6: a standalone gateway with two worker processes compared with a single worker, on the same node."""

import itertools
from pathlib import Path

from benchmarks.loadgen import workloads
from benchmarks.loadgen.wrk import wrk
from benchmarks.scale.results import Lines, compared
from benchmarks.suite.cases import Figures
from benchmarks.systems.base import Contender
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, running, running_server

READERS, MESSAGES = 1000, 100
STREAM = "bench/workers"
ROUNDS = 3
CONNECTIONS = 128
SECONDS = 5.0


def measure(folder: Path, _: Path, share: float) -> Lines:
    """Run each workload through both gateways alternately, and report the round with the median ratio."""
    seconds, readers, number = max(1.0, SECONDS * share), max(10, int(READERS * share)), itertools.count()

    def reads(each: Contender) -> Figures:
        return wrk([each.server.url], "read.lua", [f"/v1/stream/{STREAM}0?offset=-1"], CONNECTIONS, seconds)

    def appends(each: Contender) -> Figures:
        return workloads.appends(each, STREAM, 1, CONNECTIONS, seconds)

    def deliveries(each: Contender) -> Figures:
        return workloads.fan_out(each, f"{STREAM}-out{next(number)}", readers, MESSAGES)

    with running_server(folder=folder / "node") as node:
        target = [f"{LOOPBACK}:{node.ports['grpc']}"]
        one, two = (GatewayServer(folder / str(count), target, ["--workers", str(count)]) for count in (1, 2))
        with running(one), running(two):
            single, double = (Contender("ours", "", each, durable=True) for each in (one, two))
            single.create(f"{STREAM}0", "text/plain")
            single.append(f"{STREAM}0", b"x" * 1000)
            for take in (reads, appends, deliveries):
                rounds = [(take(double)["rate"], take(single)["rate"]) for _ in range(ROUNDS)]
                ours, theirs = sorted(rounds, key=lambda pair: pair[0] / pair[1])[ROUNDS // 2]
                title = f"{take.__name__} through a gateway with two workers"
                yield compared(f"6, {take.__name__}", title, f"{take.__name__}/s", ours, "one worker", theirs, 1.0)
