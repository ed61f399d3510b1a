"""python -m benchmarks.scenarios.follower_catch_up: a node that missed gigabytes catches up, while appends go on at a
steady pace.

Three nodes with default settings. First all take appends of 100 bytes at the pace, and some large ones: that shows what
is normal. Then one is killed, so many megabytes are appended without it, and it is started again. From then until it
has everything, the pace, the longest time without an acknowledgement and the receiver's memory are measured. Prints a
row a second, then a line of JSON; exit code 1 when a bound is broken.
"""

import argparse
import asyncio
import json
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.loadgen.open_loop import KIND, Pace
from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Cluster, Node
from tests.robustness.chaos.environments import World
from tests.robustness.crash.wire import Connection
from tests.support.server_process import most_resident_mb, resident_mb

PREFIX = "/v1/stream/behind/"
LARGE_BYTES = 1 << 20
FILLERS, STREAMS = 8, 64
WARM_MIB = 128
WARM_S = 10.0
STALL_S, ABOVE_MIB = 0.5, 256.0
"""The longest time without an acknowledged append, and a receiver's memory above what it had before."""
KEPT_PACE = 0.95
"""So much of the pace is to be acknowledged: a leader that never stalls may yet fall behind."""
LOOK_S = 0.2


def small_append(number: int) -> tuple[str, bytes]:
    """Where an append of the pace goes, and what it is."""
    return f"{PREFIX}small/{number % STREAMS}", b"x" * 100


async def fill(port: int, mebibytes: int, name: str) -> None:
    """So much in large appends that cannot be made smaller, over a few connections."""
    left = iter(range(mebibytes))
    done = 0

    async def client(number: int) -> None:
        nonlocal done
        connection = Connection("127.0.0.1", port)
        await connection.request("PUT", f"{PREFIX}{name}/{number}", KIND)
        for which in left:
            body, status = random.Random(which).randbytes(LARGE_BYTES), 429
            while status == 429:
                answer = await connection.request("POST", f"{PREFIX}{name}/{number}", KIND, body)
                status = answer.status
                if status == 429:
                    await asyncio.sleep(0.05)
            if status != 204:
                raise RuntimeError(f"a large append was answered {status}: {answer.body[:200]!r}")
            done += 1
            if done % 256 == 0:
                print(f"{name}: {done} of {mebibytes} MiB", flush=True)
        connection.close()

    await asyncio.gather(*(client(number) for number in range(FILLERS)))


async def measure(folder: Path, mebibytes: int, rate: float) -> dict[str, float]:
    """The whole course; the figures by name."""
    world = World(folder, 3)
    cluster = Cluster(world.nodes, time.monotonic)
    try:
        await cluster.start()
        leader = await cluster.leader()
        away = await cluster.follower(lambda nodes: nodes[0])
        for number in range(STREAMS):
            connection = Connection("127.0.0.1", leader.ports["http"])
            await connection.request("PUT", f"{PREFIX}small/{number}", KIND)
            connection.close()
        pace = Pace(leader.ports["http"], rate, small_append)
        async with pace.running():
            await fill(leader.ports["http"], WARM_MIB, "warm")
            await pace.settle()
            await asyncio.sleep(WARM_S)
            found = {f"before_{name}": value for name, value in figures(pace).items()}
            found["normal_mib"] = resident(away)
            away.kill()
            await fill(leader.ports["http"], mebibytes, "missed")
            found |= await catch_up(cluster, leader, away, pace)
        found["leader_changed"] = float(await cluster.leader() is not leader)
    finally:
        cluster.end()
    return found


async def catch_up(cluster: Cluster, leader: Node, away: Node, pace: Pace) -> dict[str, float]:
    """Start it again and wait until it has everything."""
    await pace.settle()
    begun, shown = time.monotonic(), 0.0
    process = away.launch()
    while True:
        await asyncio.sleep(LOOK_S)
        if not process.running:
            raise RuntimeError(f"{away.name} ended: {process.errors[-2000:]}")
        reports = await lag(cluster, away)
        took = time.monotonic() - begun
        if took - shown >= 1:
            shown = took
            memory = f"receiver {resident(away):.0f} MiB, leader {resident(leader):.0f} MiB"
            load = f"{pace.acked} appends, longest stall {pace.stalled_s * 1000:.0f} ms"
            print(f"{took:.0f} s: {reports or 'no leader'}; {memory}; {load}", flush=True)
        if reports == "has all":
            return {"caught_up_s": took, "receiver_most_mib": most_resident_mb(process.pid), **figures(pace)}


async def lag(cluster: Cluster, away: Node) -> str:
    """How far behind it is, for people; empty while that is not known."""
    reply = await members.status(cluster)
    if reply is None:
        return ""
    reports = {each.member.node: each.report for each in reply.members if each.reachable}
    if away.name not in reports or reply.leader not in reports:
        return ""
    behind = reports[reply.leader].applied_index - reports[away.name].applied_index
    return "has all" if behind < 100 else f"{behind} entries behind"


def resident(node: Node) -> float:
    assert node.process is not None
    return resident_mb(node.process.pid)


def figures(pace: Pace) -> dict[str, float]:
    taken = sorted(pace.taken_ms) or [0.0]
    return {
        "per_s": pace.acked_per_s,
        "stall_ms": pace.stalled_s * 1000,
        "p50_ms": statistics.median(taken),
        "p99_ms": taken[len(taken) * 99 // 100],
        "slowest_ms": taken[-1],
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.follower_catch_up", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=2048, help="MiB that it misses (default 2048)")
    parser.add_argument("--rate", type=float, default=1000, help="appends a second that go on (default 1000)")
    parser.add_argument("--folder", type=Path, help="where the data is, and stays (default: temporary)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="behind-") as scratch:
        found = asyncio.run(measure(options.folder or Path(scratch), options.megabytes, options.rate))
    found["above_normal_mib"] = found["receiver_most_mib"] - found["normal_mib"]
    print(json.dumps({name: round(value, 1) for name, value in found.items()}))
    broken = [
        f"no append was acknowledged for {found['stall_ms']:.0f} ms" if found["stall_ms"] >= STALL_S * 1000 else "",
        f"{found['above_normal_mib']:.0f} MiB above normal" if found["above_normal_mib"] >= ABOVE_MIB else "",
        f"only {found['per_s']:.0f} appends a second" if found["per_s"] < KEPT_PACE * options.rate else "",
        "another node leads now" if found["leader_changed"] else "",
    ]
    print("KEPT" if not any(broken) else f"BROKEN: {'; '.join(filter(None, broken))}")
    return int(any(broken))


if __name__ == "__main__":
    sys.exit(main())
