"""Profile the CPU use of a leader and a follower under append load.

The profiler starts one or three nodes and appends to the leader. It samples Python functions with py-spy, which also
writes flame graphs, and native code with perf, if that is installed. A round is one append per connection, or one full
window of a producer's records.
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
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.loadgen import latency
from benchmarks.loadgen.workloads import ROOT
from benchmarks.loadgen.wrk import wrk
from benchmarks.suite.three_nodes import STREAM, At, Producing, leader_of
from tests.support.cluster_process import LocalCluster, running_cluster

CACHE = ROOT / ".cache" / "profile"
TICKS = os.sysconf("SC_CLK_TCK")
HERTZ = 400
LINE = re.compile(r":\d+\)")


def used(pid: int) -> tuple[float, int]:
    """Return a process's CPU time in seconds and its number of context switches."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    switches = 0
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        switches += sum(map(int, re.findall(r"ctxt_switches:\s+(\d+)", status.read_text())))
    return (int(fields[11]) + int(fields[12])) / TICKS, switches


def top(stacks: Path, rows: int) -> str:
    """Format the functions that hold the GIL longest, with their total and self time in percent."""
    whole: Counter[str] = Counter()
    alone: Counter[str] = Counter()
    for line in stacks.read_text().splitlines():
        stack, _, samples = line.rpartition(" ")
        frames = [LINE.sub(")", frame) for frame in stack.split(";")]
        alone[frames[-1]] += int(samples)
        for frame in set(frames):
            whole[frame] += int(samples)
    total = max(1, alone.total())
    found = [f"{'total':>7} {'self':>7}  function"]
    for frame, count in whole.most_common(rows):
        found.append(f"{100 * count / total:6.1f}% {100 * alone[frame] / total:6.1f}%  {frame}")
    return "\n".join(found)


def below(data: Path, rows: int) -> str:
    """Format the top of perf's report, grouped by thread and shared library."""
    command = ["perf", "report", "-i", str(data), "--no-children", "-g", "none", "--sort", "comm,dso"]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return "\n".join([line for line in said.splitlines() if line.strip() and not line.startswith("#")][:rows])


def watchers(pid: int, place: Path, name: str, seconds: int) -> list[subprocess.Popen[bytes]]:
    """Start py-spy and, if available, perf on a process for the given duration."""
    spy = shutil.which("py-spy", path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    if spy is None:
        raise SystemExit("py-spy is not installed; run: pip install --group bench")
    common = [spy, "record", "-p", str(pid), "-r", str(HERTZ), "-d", str(seconds), "--gil", "--nonblocking"]
    commands = [
        [*common, "-f", "raw", "-o", f"{place}/{name}.txt"],
        [*common, "-f", "flamegraph", "-o", f"{place}/{name}.svg"],
    ]
    if shutil.which("perf"):
        commands.append(
            ["perf", "record", "-F", "499", "-g", "-p", str(pid), "-o", f"{place}/{name}.perf", "sleep", str(seconds)]
        )
    quiet = subprocess.DEVNULL
    return [subprocess.Popen(each, stdin=quiet, stdout=quiet, stderr=quiet) for each in commands]


@contextlib.contextmanager
def loading(cluster: LocalCluster, kind: str, at_once: int) -> Iterator[Callable[[int], float]]:
    """Yield a function that runs the load for a number of seconds and returns the number of rounds completed."""
    leader = leader_of(cluster)
    if kind == "producer":
        with contextlib.closing(Producing(cluster, None)) as producing:
            yield lambda seconds: producing.ours(at_once, seconds)["rate"] * seconds / at_once
    elif kind == "long-poll":
        port = leader.server.ports["http"]
        reader = next((At(url).ports["http"] for url in cluster.urls if url != leader.server.url), port)
        yield lambda seconds: latency.woken(port, reader, STREAM, seconds)["appends"]
    else:
        leader.create(f"{STREAM}0", "text/plain")
        words = [f"/v1/stream/{STREAM}", "1"]
        yield lambda seconds: wrk([leader.server.url], "append.lua", words, at_once, seconds)["succeeded"] / at_once


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.profile", description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3, help="cluster size (default %(default)s)")
    loads = ("wrk", "producer", "long-poll")
    parser.add_argument(
        "--load", choices=loads, default="wrk", help="workload of rows 1-4, row 6 or row 11 (default %(default)s)"
    )
    parser.add_argument(
        "--connections", type=int, default=32, help="connections, or producer records in flight (default %(default)s)"
    )
    parser.add_argument("--seconds", type=int, default=5, help="duration of the measurement (default %(default)s)")
    parser.add_argument("--rows", type=int, default=40, help="number of functions to show (default %(default)s)")
    options = parser.parse_args()
    place = CACHE / f"{datetime.datetime.now(datetime.UTC):%Y%m%dT%H%M%SZ}"
    place.mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=place)))
        cluster = stack.enter_context(running_cluster(folder=folder / "nodes", nodes=options.nodes))
        load = stack.enter_context(loading(cluster, options.load, options.connections))
        load(2)
        pids = cluster.pids | ({} if options.load == "wrk" else {"load generator": os.getpid()})
        before = {name: used(pid) for name, pid in pids.items()}
        rounds = load(options.seconds)
        print(f"{rounds / options.seconds:,.0f} rounds/s")
        for name, pid in pids.items():
            seconds, switches = (now - then for now, then in zip(used(pid), before[name], strict=True))
            role = " (leader)" if name == cluster.leader() else " (follower)" if name in cluster.names else ""
            print(f"{name}{role}: {1000 * seconds / rounds:.2f} ms CPU, {switches / rounds:.0f} switches per round")
        follower = next((name for name in cluster.names if name != cluster.leader()), None)
        watched = {"leader": cluster.pids[cluster.leader()]}
        watched |= {"follower": cluster.pids[follower]} if follower is not None else {}
        watching = [each for name, pid in watched.items() for each in watchers(pid, place, name, options.seconds)]
        load(options.seconds + 2)
        for each in watching:
            each.wait(60)
    for name in watched:
        print(f"\n{name}, while holding the GIL:\n{top(place / f'{name}.txt', options.rows)}")
        if (place / f"{name}.perf").exists():
            print(f"\n{name}, by thread and library:\n{below(place / f'{name}.perf', 12)}")
    print(f"\nflame graphs are in {place.relative_to(ROOT)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
