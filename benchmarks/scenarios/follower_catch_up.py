"""Measure a follower that catches up on gigabytes of data while appends arrive at a fixed rate.

Three nodes with default settings first receive some large appends and a constant load of 100-byte appends, which
establishes a baseline. One follower is then killed, misses --megabytes of data, and is restarted. Until it has caught
up, the benchmark measures the append rate, the longest gap between acknowledgements and the follower's memory. It
prints a progress line every second and a line of JSON at the end. The exit code is 1 if a limit is exceeded.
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

PREFIX = "/v1/stream/catch-up/"
LARGE_BYTES = 1 << 20
FILLERS, STREAMS = 8, 64
WARM_MIB = 128
WARM_S = 10.0
STALL_S, ABOVE_MIB = 0.5, 256.0
"""Limits on the gap between acknowledgements, and on the follower's memory above its baseline."""
KEPT_PACE = 0.95
"""Fraction of the offered rate that must be acknowledged. A leader can fall behind without ever stalling."""
LOOK_S = 0.2


def small_append(number: int) -> tuple[str, bytes]:
    """Return the request target and body of one append of the constant load."""
    return f"{PREFIX}small/{number % STREAMS}", b"x" * 100


async def fill(port: int, mebibytes: int, name: str) -> None:
    """Append the given amount of incompressible data in 1 MiB appends, over several connections."""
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
                raise RuntimeError(f"large append failed with HTTP {status}: {answer.body[:200]!r}")
            done += 1
            if done % 256 == 0:
                print(f"{name}: {done} of {mebibytes} MiB", flush=True)
        connection.close()

    await asyncio.gather(*(client(number) for number in range(FILLERS)))


async def measure(folder: Path, mebibytes: int, rate: float) -> dict[str, float]:
    """Run the scenario and return the results by name."""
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
            found = {f"baseline_{name}": value for name, value in figures(pace).items()}
            found["baseline_mib"] = resident(away)
            away.kill()
            await fill(leader.ports["http"], mebibytes, "missed")
            found |= await catch_up(cluster, leader, away, pace)
        found["leader_changed"] = float(await cluster.leader() is not leader)
    finally:
        cluster.end()
    return found


async def catch_up(cluster: Cluster, leader: Node, away: Node, pace: Pace) -> dict[str, float]:
    """Restart the follower and wait until it has caught up."""
    await pace.settle()
    begun, shown = time.monotonic(), 0.0
    process = away.launch()
    while True:
        await asyncio.sleep(LOOK_S)
        if not process.running:
            raise RuntimeError(f"{away.name} exited: {process.errors[-2000:]}")
        reports = await lag(cluster, away)
        took = time.monotonic() - begun
        if took - shown >= 1:
            shown = took
            memory = f"follower {resident(away):.0f} MiB, leader {resident(leader):.0f} MiB"
            load = f"{pace.acked} appends, longest stall {pace.stalled_s * 1000:.0f} ms"
            print(f"{took:.0f} s: {reports or 'no leader'}; {memory}; {load}", flush=True)
        if reports == "caught up":
            return {"caught_up_s": took, "follower_peak_mib": most_resident_mb(process.pid), **figures(pace)}


async def lag(cluster: Cluster, away: Node) -> str:
    """Describe the follower's lag, or return an empty string if it is unknown."""
    reply = await members.status(cluster)
    if reply is None:
        return ""
    reports = {each.member.node: each.report for each in reply.members if each.reachable}
    if away.name not in reports or reply.leader not in reports:
        return ""
    behind = reports[reply.leader].applied_index - reports[away.name].applied_index
    return "caught up" if behind < 100 else f"{behind} entries behind"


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
        "max_ms": taken[-1],
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.follower_catch_up", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=2048, help="MiB that the follower misses (default 2048)")
    parser.add_argument("--rate", type=float, default=1000, help="concurrent appends per second (default 1000)")
    parser.add_argument("--folder", type=Path, help="directory for the nodes, kept afterwards (default: temporary)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="catch-up-") as scratch:
        found = asyncio.run(measure(options.folder or Path(scratch), options.megabytes, options.rate))
    found["extra_mib"] = found["follower_peak_mib"] - found["baseline_mib"]
    print(json.dumps({name: round(value, 1) for name, value in found.items()}))
    broken = [
        f"no append was acknowledged for {found['stall_ms']:.0f} ms" if found["stall_ms"] >= STALL_S * 1000 else "",
        f"memory is {found['extra_mib']:.0f} MiB above baseline" if found["extra_mib"] >= ABOVE_MIB else "",
        f"only {found['per_s']:.0f} appends per second" if found["per_s"] < KEPT_PACE * options.rate else "",
        "the leader changed" if found["leader_changed"] else "",
    ]
    print("PASS" if not any(broken) else f"FAIL: {'; '.join(filter(None, broken))}")
    return int(any(broken))


if __name__ == "__main__":
    sys.exit(main())
