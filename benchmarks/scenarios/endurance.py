"""Check that logs and disk usage stay bounded over ten million appends to three nodes, and that restarts stay fast.

Clients pipeline appends of 100 bytes over many connections to all nodes. The streams have size-based retention
(retain-bytes), as an operator would configure it; all other settings are defaults. The benchmark prints a sample every
10 s, restarts each node once after SIGTERM and once after SIGKILL, and prints a line of JSON. The exit code is 1 if a
limit is exceeded.
"""

import argparse
import asyncio
import itertools
import json
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.loadgen import pipelined
from benchmarks.scenarios.soak import disk_mib
from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import START_LIMIT, Cluster
from tests.robustness.chaos.environments import World
from tests.robustness.crash.wire import Connection
from tests.support.server_process import resident_mb

PREFIX = "/v1/stream/endurance/"
KEPT_KIB = 64
STREAMS, CONNECTIONS = 1000, 384
RESTART_S, LOG_MIB, DISK_MIB = 5.0, 64.0, 2048.0
"""Limits per node: the restart time, the size of the Raft log (twice the retained size), and the disk usage."""
ROW_S = 10.0
Row = dict[str, float]


def appends(count: int) -> Iterator[bytes]:
    """Return ``count`` append requests, round-robin across the streams."""
    every = [
        pipelined.request("POST", f"{PREFIX}{number}", "application/octet-stream", b"x" * 100)
        for number in range(STREAMS)
    ]
    return itertools.islice(itertools.cycle(every), count)


async def look(cluster: Cluster, progress: pipelined.Progress, begun: float) -> Row:
    """Take one sample. Sizes are the maximum over all nodes, except for the WAL size, which is the mean."""
    reply = await members.status(cluster)
    reports = [member.report for member in reply.members if member.reachable] if reply is not None else []
    disks = [await asyncio.to_thread(disk_mib, node.data) for node in cluster.nodes]
    files = [path.stat().st_size for node in cluster.nodes for path in node.data.glob("db/*.log") if path.exists()]
    # Nodes report only entry counts, so estimate the log's payload bytes from the average entry size.
    logs = [(report.last_index - report.first_index + 1) / max(1, report.last_index) for report in reports]
    return {
        "s": time.monotonic() - begun,
        "appends": float(progress.acked),
        "rate": progress.acked / (time.monotonic() - begun),
        "log_mib": max(logs, default=0.0) * progress.acked * 100 / 2**20,
        "wal_mib": sum(files) / len(cluster.nodes) / 2**20,
        "disk_mib": max(usage["disk"] for usage in disks),
        "resident_mib": max(resident_mb(node.process.pid) for node in cluster.nodes if node.process is not None),
        "rejected": float(progress.refused),
    }


async def restarts(cluster: Cluster) -> Row:
    """Restart every node after each signal, and return the longest time to become ready, in seconds."""
    found = {"ready_after_stop_s": 0.0, "ready_after_kill_s": 0.0}
    for node in cluster.nodes:
        for name, number in (("ready_after_stop_s", signal.SIGTERM), ("ready_after_kill_s", signal.SIGKILL)):
            node.signal(number)
            assert node.process is not None
            await asyncio.to_thread(node.process.wait)
            begun = time.monotonic()
            await asyncio.to_thread(node.start, START_LIMIT)
            took = time.monotonic() - begun
            print(f"{node.name} was ready {took:.2f} s after its restart ({number.name})", flush=True)
            found[name] = max(found[name], took)
            await members.settled(cluster)
    return found


async def measure(folder: Path, count: int) -> tuple[Sequence[Row], Row]:
    """Run the load and the restarts. Return the samples and the restart times."""
    world = World(folder, 3)
    for node in world.nodes:
        node.extra = {"DURABLE_STREAMS_PREFIXES": f"endurance/ retain-bytes={KEPT_KIB}KiB"}
    cluster = Cluster(world.nodes, time.monotonic)
    progress, rows = pipelined.Progress(), list[Row]()
    try:
        await cluster.start()
        maker = Connection("127.0.0.1", (await cluster.leader()).ports["http"])
        for number in range(STREAMS):
            await maker.request("PUT", f"{PREFIX}{number}", {"content-type": "application/octet-stream"})
        maker.close()
        begun = time.monotonic()
        nodes = len(world.nodes)
        clients = [
            asyncio.create_task(
                pipelined.send(node.ports["http"], appends((count + place) // nodes), CONNECTIONS // nodes, progress)
            )
            for place, node in enumerate(world.nodes)
        ]
        pending: set[asyncio.Task[None]] = set(clients)
        while pending:
            done, pending = await asyncio.wait(pending, timeout=ROW_S)
            for each in done:
                each.result()
            rows.append(await look(cluster, progress, begun))
            print(" ".join(f"{name}={value:.1f}" for name, value in rows[-1].items()), flush=True)
        return rows, await restarts(cluster)
    finally:
        cluster.end()


def verdict(rows: Sequence[Row], restarted: Row) -> tuple[Row, list[str]]:
    """Summarize growth by the medians of the second and last fifths of the run, and list the exceeded limits."""
    fifth = max(1, len(rows) // 5)
    parts = rows[fifth : 2 * fifth] or rows, rows[-fifth:]
    found: Row = {"appends": rows[-1]["appends"], "rate": rows[-1]["rate"], **restarted}
    for name in ("log_mib", "wal_mib", "disk_mib", "resident_mib"):
        first, last = (statistics.median(row[name] for row in part) for part in parts)
        found |= {f"{name}_first": first, f"{name}_last": last, f"{name}_max": max(row[name] for row in rows)}
    broken = [f"{name}: {took:.1f} s" for name, took in restarted.items() if took >= RESTART_S]
    for name, most in (("log_mib", LOG_MIB), ("disk_mib", DISK_MIB)):
        broken += [f"{name}: {found[f'{name}_max']:.0f}"] if found[f"{name}_max"] >= most else []
    return found, broken


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.endurance", description=__doc__)
    parser.add_argument("--appends", type=int, default=10_000_000, help="total number of appends (default 10000000)")
    parser.add_argument("--folder", type=Path, help="directory for the nodes, kept afterwards (default: temporary)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="endurance-") as scratch:
        rows, restarted = asyncio.run(measure(options.folder or Path(scratch), options.appends))
    found, broken = verdict(rows, restarted)
    print(json.dumps({name: round(value, 2) for name, value in found.items()}))
    print("PASS" if not broken else f"FAIL: {'; '.join(broken)}")
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
