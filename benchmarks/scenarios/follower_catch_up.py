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

from benchmarks.loadgen.open_loop import HEADERS, OpenLoopLoad
from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Cluster, Node
from tests.robustness.chaos.environments import Environment
from tests.support.raw_http import Connection
from tests.support.server_process import peak_resident_mb, resident_mb

PREFIX = "/v1/stream/catch-up/"
LARGE_BYTES = 1 << 20
FILL_CONNECTIONS = 8
STREAMS = 64
WARMUP_MIB = 128
BASELINE_S = 10.0
MAX_STALL_S = 0.5
MAX_EXTRA_MIB = 256.0
"""Limits on the gap between acknowledgements, and on the follower's memory above its baseline."""
MIN_RATE_FRACTION = 0.95
"""Fraction of the offered rate that must be acknowledged. A leader can fall behind without ever stalling."""
POLL_INTERVAL_S = 0.2


def small_append(index: int) -> tuple[str, bytes]:
    """Return the request target and body of one append of the constant load."""
    return f"{PREFIX}small/{index % STREAMS}", b"x" * 100


async def fill(port: int, mebibytes: int, name: str) -> None:
    """Append the given amount of incompressible data in 1 MiB appends, over several connections."""
    remaining = iter(range(mebibytes))
    done = 0

    async def client(index: int) -> None:
        nonlocal done
        connection = Connection("127.0.0.1", port)
        await connection.request("PUT", f"{PREFIX}{name}/{index}", HEADERS)
        for seed in remaining:
            body = random.Random(seed).randbytes(LARGE_BYTES)
            status = 429
            while status == 429:
                response = await connection.request("POST", f"{PREFIX}{name}/{index}", HEADERS, body)
                status = response.status
                if status == 429:
                    await asyncio.sleep(0.05)
            if status != 204:
                raise RuntimeError(f"large append failed with HTTP {status}: {response.body[:200]!r}")
            done += 1
            if done % 256 == 0:
                print(f"{name}: {done} of {mebibytes} MiB", flush=True)
        connection.close()

    await asyncio.gather(*(client(index) for index in range(FILL_CONNECTIONS)))


async def measure(data_dir: Path, mebibytes: int, rate: float) -> dict[str, float]:
    """Run the scenario and return the results by name."""
    world = Environment(data_dir, 3)
    cluster = Cluster(world.nodes, time.monotonic)
    try:
        await cluster.start()
        leader = await cluster.leader()
        follower = await cluster.follower(lambda nodes: nodes[0])
        for index in range(STREAMS):
            connection = Connection("127.0.0.1", leader.ports["http"])
            await connection.request("PUT", f"{PREFIX}small/{index}", HEADERS)
            connection.close()
        load = OpenLoopLoad(leader.ports["http"], rate, small_append)
        async with load.running():
            await fill(leader.ports["http"], WARMUP_MIB, "warm")
            await load.drain()
            await asyncio.sleep(BASELINE_S)
            results = {f"baseline_{name}": value for name, value in load_stats(load).items()}
            results["baseline_mib"] = resident_mib(follower)
            follower.kill()
            await fill(leader.ports["http"], mebibytes, "missed")
            results |= await catch_up(cluster, leader, follower, load)
        results["leader_changed"] = float(await cluster.leader() is not leader)
    finally:
        cluster.kill_all()
    return results


async def catch_up(cluster: Cluster, leader: Node, follower: Node, load: OpenLoopLoad) -> dict[str, float]:
    """Restart the follower and wait until it has caught up."""
    await load.drain()
    started = time.monotonic()
    last_printed_s = 0.0
    process = follower.launch()
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        if not process.running:
            raise RuntimeError(f"{follower.name} exited: {process.stderr[-2000:]}")
        lag_text = await describe_lag(cluster, follower)
        elapsed_s = time.monotonic() - started
        if elapsed_s - last_printed_s >= 1:
            last_printed_s = elapsed_s
            memory = f"follower {resident_mib(follower):.0f} MiB, leader {resident_mib(leader):.0f} MiB"
            load_text = f"{load.acked} appends, longest stall {load.max_stall_s * 1000:.0f} ms"
            print(f"{elapsed_s:.0f} s: {lag_text or 'no leader'}; {memory}; {load_text}", flush=True)
        if lag_text == "caught up":
            return {"caught_up_s": elapsed_s, "follower_peak_mib": peak_resident_mb(process.pid), **load_stats(load)}


async def describe_lag(cluster: Cluster, follower: Node) -> str:
    """Describe the follower's lag, or return an empty string if it is unknown."""
    status = await members.get_status(cluster)
    if status is None:
        return ""
    reports = {entry.member.node: entry.report for entry in status.members if entry.reachable}
    if follower.name not in reports or status.leader not in reports:
        return ""
    lag_entries = reports[status.leader].applied_index - reports[follower.name].applied_index
    return "caught up" if lag_entries < 100 else f"{lag_entries} entries behind"


def resident_mib(node: Node) -> float:
    assert node.process is not None
    return resident_mb(node.process.pid)


def load_stats(load: OpenLoopLoad) -> dict[str, float]:
    latencies_ms = sorted(load.latencies_ms) or [0.0]
    return {
        "per_s": load.acked_per_s,
        "stall_ms": load.max_stall_s * 1000,
        "p50_ms": statistics.median(latencies_ms),
        "p99_ms": latencies_ms[len(latencies_ms) * 99 // 100],
        "max_ms": latencies_ms[-1],
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.follower_catch_up", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=2048, help="MiB that the follower misses (default 2048)")
    parser.add_argument("--rate", type=float, default=1000, help="concurrent appends per second (default 1000)")
    parser.add_argument("--folder", type=Path, help="directory for the nodes, kept afterwards (default: temporary)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="catch-up-") as scratch:
        results = asyncio.run(measure(options.folder or Path(scratch), options.megabytes, options.rate))
    results["extra_mib"] = results["follower_peak_mib"] - results["baseline_mib"]
    print(json.dumps({name: round(value, 1) for name, value in results.items()}))
    failures = [
        f"no append was acknowledged for {results['stall_ms']:.0f} ms"
        if results["stall_ms"] >= MAX_STALL_S * 1000
        else "",
        f"memory is {results['extra_mib']:.0f} MiB above baseline" if results["extra_mib"] >= MAX_EXTRA_MIB else "",
        f"only {results['per_s']:.0f} appends per second"
        if results["per_s"] < MIN_RATE_FRACTION * options.rate
        else "",
        "the leader changed" if results["leader_changed"] else "",
    ]
    print("PASS" if not any(failures) else f"FAIL: {'; '.join(filter(None, failures))}")
    return int(any(failures))


if __name__ == "__main__":
    sys.exit(main())
