"""Row 6: a standalone gateway with two worker processes compared with a single worker, on the same node."""

import itertools
from pathlib import Path

from benchmarks.loadgen import workloads
from benchmarks.loadgen.wrk import wrk
from benchmarks.scale.results import RowResults, relative_result
from benchmarks.suite.cases import Measurement
from benchmarks.systems.base import SystemUnderTest
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, running, running_server

READERS = 1000
MESSAGES = 100
STREAM = "bench/workers"
ROUNDS = 3
CONNECTIONS = 128
SECONDS = 5.0


def measure(data_dir: Path, _: Path, scale: float) -> RowResults:
    """Run each workload through both gateways alternately, and report the round with the median ratio."""
    seconds = max(1.0, SECONDS * scale)
    readers = max(10, int(READERS * scale))
    stream_ids = itertools.count()

    def reads(system: SystemUnderTest) -> Measurement:
        return wrk([system.server.url], "read.lua", [f"/v1/stream/{STREAM}0?offset=-1"], CONNECTIONS, seconds)

    def appends(system: SystemUnderTest) -> Measurement:
        return workloads.run_appends(system, STREAM, 1, CONNECTIONS, seconds)

    def deliveries(system: SystemUnderTest) -> Measurement:
        return workloads.fan_out(system, f"{STREAM}-out{next(stream_ids)}", readers, MESSAGES)

    with running_server(folder=data_dir / "node") as node:
        target = [f"{LOOPBACK}:{node.ports['grpc']}"]
        one_worker, two_workers = (
            GatewayServer(data_dir / str(count), target, ["--workers", str(count)]) for count in (1, 2)
        )
        with running(one_worker), running(two_workers):
            single, double = (SystemUnderTest("ours", system) for system in (one_worker, two_workers))
            single.create(f"{STREAM}0", "text/plain")
            single.append(f"{STREAM}0", b"x" * 1000)
            for workload in (reads, appends, deliveries):
                rounds = [(workload(double)["rate"], workload(single)["rate"]) for _ in range(ROUNDS)]
                double_rate, single_rate = sorted(rounds, key=lambda pair: pair[0] / pair[1])[ROUNDS // 2]
                title = f"{workload.__name__} through a gateway with two workers"
                yield relative_result(
                    f"6, {workload.__name__}",
                    title,
                    f"{workload.__name__}/s",
                    double_rate,
                    "one worker",
                    single_rate,
                    1.0,
                )
