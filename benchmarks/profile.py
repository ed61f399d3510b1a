"""Profile the CPU use of a leader and a follower under load.

The profiler starts one or three nodes and appends to the leader. It samples Python functions with py-spy, which also
writes flame graphs, and native code with perf, if that is installed. A message is one token, record or small
append. The CPU time per message includes the setup of the streams and connections.
"""

import argparse
import contextlib
import datetime
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from functools import partial
from pathlib import Path

from benchmarks.loadgen import tokens
from benchmarks.loadgen.producer import run_producer
from benchmarks.loadgen.workloads import ROOT
from benchmarks.loadgen.wrk import wrk
from benchmarks.suite.machine import raise_file_limit
from benchmarks.systems.base import leader_system
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import running

CACHE = ROOT / ".cache" / "profile"
CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
SAMPLE_RATE_HZ = 400
LINE_NUMBER = re.compile(r":\d+\)")


def cpu_usage(pid: int) -> tuple[float, int]:
    """Return a process's CPU time in seconds and its number of context switches."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    switches = 0
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        switches += sum(map(int, re.findall(r"ctxt_switches:\s+(\d+)", status.read_text())))
    return (int(fields[11]) + int(fields[12])) / CLOCK_TICKS_PER_S, switches


def format_top_functions(stacks: Path, rows: int) -> str:
    """Format the functions that hold the GIL longest, with their total and self time in percent."""
    total_samples: Counter[str] = Counter()
    self_samples: Counter[str] = Counter()
    for line in stacks.read_text().splitlines():
        stack, _, samples = line.rpartition(" ")
        frames = [LINE_NUMBER.sub(")", frame) for frame in stack.split(";")]
        self_samples[frames[-1]] += int(samples)
        for frame in set(frames):
            total_samples[frame] += int(samples)
    total = max(1, self_samples.total())
    lines = [f"{'total':>7} {'self':>7}  function"]
    for frame, count in total_samples.most_common(rows):
        lines.append(f"{100 * count / total:6.1f}% {100 * self_samples[frame] / total:6.1f}%  {frame}")
    return "\n".join(lines)


def format_perf_report(data: Path, rows: int) -> str:
    """Format the top of perf's report, grouped by thread and shared library."""
    command = ["perf", "report", "-i", str(data), "--no-children", "-g", "none", "--sort", "comm,dso"]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return "\n".join([line for line in output.splitlines() if line.strip() and not line.startswith("#")][:rows])


def start_profilers(pid: int, output_dir: Path, name: str, seconds: int) -> list[subprocess.Popen[bytes]]:
    """Start py-spy and, if available, perf on a process for the given duration."""
    spy = shutil.which("py-spy", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    if spy is None:
        raise SystemExit("py-spy is not installed; run: pip install --group bench")
    common = [spy, "record", "-p", str(pid), "-r", str(SAMPLE_RATE_HZ), "-d", str(seconds), "--gil", "--nonblocking"]
    commands = [
        [*common, "-f", "raw", "-o", f"{output_dir}/{name}.txt"],
        [*common, "-f", "flamegraph", "-o", f"{output_dir}/{name}.svg"],
    ]
    if shutil.which("perf"):
        commands.append(
            [
                "perf",
                "record",
                "-F",
                "499",
                "-g",
                "-p",
                str(pid),
                "-o",
                f"{output_dir}/{name}.perf",
                "sleep",
                str(seconds),
            ]
        )
    devnull = subprocess.DEVNULL
    return [subprocess.Popen(command, stdin=devnull, stdout=devnull, stderr=devnull) for command in commands]


def run_load(cluster: LocalCluster, read_port: int | None, kind: str, concurrency: int, seconds: int) -> float:
    """Run a load against the leader, and return the number of tokens, records or appends that it wrote."""
    leader = leader_system(cluster)
    if kind == "producer":
        return run_producer(cluster.targets, concurrency, seconds)["rate"] * seconds
    if kind == "wrk":
        leader.create("small0", "text/plain")
        return wrk([leader.server.url], "append.lua", ["/v1/stream/small", "1"], concurrency, seconds)["succeeded"]
    backend_targets = cluster.targets if kind == "helper" else ()
    endpoint = tokens.Endpoint(leader.port, [], read_port=read_port, backend_targets=backend_targets)
    tokens.run_chats(endpoint, concurrency, seconds, warm_up_s=0)
    return concurrency * endpoint.tokens_per_s * seconds


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.profile", description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3, help="cluster size (default %(default)s)")
    parser.add_argument(
        "--load",
        choices=("chats", "helper", "wrk", "producer"),
        default="chats",
        help="chats written by HTTP or the AI helper, 100-byte appends, or one SDK producer (default %(default)s)",
    )
    parser.add_argument(
        "--concurrency", type=int, default=100, help="chats, connections or records in flight (default %(default)s)"
    )
    parser.add_argument("--gateway", action="store_true", help="connect the chats' readers to a gateway")
    parser.add_argument("--seconds", type=int, default=5, help="duration of the measurement (default %(default)s)")
    parser.add_argument("--rows", type=int, default=40, help="number of functions to show (default %(default)s)")
    options = parser.parse_args()
    raise_file_limit()
    output_dir = CACHE / f"{datetime.datetime.now(datetime.UTC):%Y%m%dT%H%M%SZ}"
    output_dir.mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        data_dir = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=output_dir)))
        cluster = stack.enter_context(running_cluster(folder=data_dir / "nodes", nodes=options.nodes))
        read_port = None
        if options.gateway:
            gateway = stack.enter_context(running(GatewayServer(data_dir / "gateway", cluster.targets)))
            read_port = gateway.ports["http"]
        load = partial(run_load, cluster, read_port, options.load, options.concurrency)
        load(2)
        pids = cluster.pids | ({"load generator": os.getpid()} if options.load == "producer" else {})
        before = {name: cpu_usage(pid) for name, pid in pids.items()}
        messages = load(options.seconds)
        print(f"{messages / options.seconds:,.0f} messages/s")
        for name, pid in pids.items():
            seconds, switches = (now - then for now, then in zip(cpu_usage(pid), before[name], strict=True))
            role = " (leader)" if name == cluster.leader() else " (follower)" if name in cluster.names else ""
            print(
                f"{name}{role}: {1e6 * seconds / messages:.0f} µs CPU, {switches / messages:.2f} switches per message"
            )
        follower = next((name for name in cluster.names if name != cluster.leader()), None)
        profiled_pids = {"leader": cluster.pids[cluster.leader()]}
        profiled_pids |= {"follower": cluster.pids[follower]} if follower is not None else {}
        profilers = [
            profiler
            for name, pid in profiled_pids.items()
            for profiler in start_profilers(pid, output_dir, name, options.seconds)
        ]
        load(options.seconds + 2)
        for profiler in profilers:
            profiler.wait(60)
    for name in profiled_pids:
        print(f"\n{name}, while holding the GIL:\n{format_top_functions(output_dir / f'{name}.txt', options.rows)}")
        if (output_dir / f"{name}.perf").exists():
            print(f"\n{name}, by thread and library:\n{format_perf_report(output_dir / f'{name}.perf', 12)}")
    print(f"\nflame graphs are in {output_dir.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
