"""Measure the effect of creating and verifying a backup on appends that arrive at a fixed rate.

A single node with default settings is both the leader and the backup source, so no other node takes any of the load.
The node is filled first. Appends of 100 bytes then establish a baseline, and continue while the backup is created and
verified. The benchmark prints the commands' output and a line of JSON. The exit code is 1 if a limit is exceeded.
"""

import argparse
import asyncio
import contextlib
import json
import shutil
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.loadgen.open_loop import HEADERS, OpenLoopLoad
from benchmarks.scenarios.follower_catch_up import PREFIX, STREAMS, fill, load_stats, small_append
from tests.support.raw_http import Connection
from tests.support.server_process import Server, resident_mb, running_server

BASELINE_S = 60.0
"""Duration of the baseline measurement."""
IDLE_INTERVAL_S = 5.0
IDLE_WRITE_MIB = 1.0
"""A node that writes less than this many MiB in this interval has finished its flushes and compactions."""
MAX_P99_RATIO = 2.0
MAX_EXTRA_MIB = 128.0
"""Limits relative to the baseline: the ratio of append p99, and the node's additional memory."""
POLL_INTERVAL_S = 0.2


async def run_backup_command(server: Server, load: OpenLoopLoad, *arguments: str) -> dict[str, float]:
    """Run a backup command and return its duration, the peak memory use and the append statistics."""
    load.reset_stats()
    started = time.monotonic()
    node_peak_mib = 0.0
    command_peak_mib = 0.0
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "durable_streams_client.cli", "admin", "backup", *arguments, env=server.environment()
    )
    exit_task = asyncio.ensure_future(process.wait())
    while not exit_task.done():
        node_peak_mib = max(node_peak_mib, server.resident_mb())
        with contextlib.suppress(OSError, IndexError):  # The command has just exited.
            command_peak_mib = max(command_peak_mib, resident_mb(process.pid))
        await asyncio.wait([exit_task], timeout=POLL_INTERVAL_S)
    if exit_task.result():
        raise RuntimeError(f"backup {arguments[0]} exited with status {exit_task.result()}")
    return {
        "s": time.monotonic() - started,
        "node_mib": node_peak_mib,
        "command_mib": command_peak_mib,
        **load_stats(load),
    }


def written_mib(server: Server) -> float:
    """Return the total MiB that the node has written to disk."""
    assert server.process is not None
    counts = Path(f"/proc/{server.process.pid}/io").read_text()
    return int(counts.split("\nwrite_bytes: ")[1].split()[0]) / 2**20


async def prepare(server: Server, mebibytes: int) -> None:
    """Fill the node unless it already has the data, and wait for its background writes to finish."""
    port = server.ports["http"]
    connection = Connection("127.0.0.1", port)
    response = await connection.request("GET", f"{PREFIX}small/{STREAMS - 1}", {})
    connection.close()
    if response.status == 404:
        await fill(port, mebibytes, "stored")
        connection = Connection("127.0.0.1", port)
        for index in range(STREAMS):
            await connection.request("PUT", f"{PREFIX}small/{index}", HEADERS)
        connection.close()
    before = 0.0
    while (now := written_mib(server)) > before + IDLE_WRITE_MIB:
        before = now
        await asyncio.sleep(IDLE_INTERVAL_S)


async def measure(server: Server, repository: Path, rate: float, limit: str | None) -> dict[str, float]:
    """Measure the baseline, the backup and its verification, and return the results by name."""
    load = OpenLoopLoad(server.ports["http"], rate, small_append)
    results: dict[str, float] = {}
    async with load.running():
        await asyncio.sleep(BASELINE_S)
        results["baseline_node_mib"] = server.resident_mb()
        results |= {f"baseline_{name}": value for name, value in load_stats(load).items()}
        target = ("--target", f"127.0.0.1:{server.ports['grpc']}", *(("--rate", limit) if limit else ()))
        for name, arguments in (("create", (str(repository), *target)), ("verify", (str(repository),))):
            stats = await run_backup_command(server, load, name, *arguments)
            results |= {f"{name}_{key}": value for key, value in stats.items()}
            print(
                f"{name}: {stats['s']:.0f} s, p99 {stats['p99_ms']:.1f} ms (baseline {results['baseline_p99_ms']:.1f})",
                flush=True,
            )
    return results


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.backup", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=20480, help="MiB of data on the node (default 20480)")
    parser.add_argument("--node", type=Path, metavar="DIR", help="directory for the node, kept for reuse in later runs")
    parser.add_argument("--rate", type=float, default=1000, help="concurrent appends per second (default 1000)")
    parser.add_argument(
        "--limit", metavar="SIZE", help="--rate of the backup command, such as 50MiB (default: the command's default)"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="backup-") as scratch:
        needed_mib = (1.25 if options.node and options.node.exists() else 2.5) * options.megabytes
        free_mib = shutil.disk_usage(scratch).free / 2**20
        if free_mib < needed_mib:
            parser.error(
                f"{scratch} has {free_mib:.0f} MiB free, but up to {needed_mib:.0f} MiB are needed; set TMPDIR"
            )
        repository = Path(scratch) / "backups"
        with running_server(folder=options.node or Path(scratch) / "node") as server:
            asyncio.run(prepare(server, options.megabytes))
            results = asyncio.run(measure(server, repository, options.rate, options.limit))
        results["stored_mib"] = sum(path.stat().st_size for path in repository.rglob("*") if path.is_file()) / 2**20
    print(json.dumps({name: round(value, 1) for name, value in results.items()}))
    failures = []
    for name in ("create", "verify"):
        p99_ratio = results[f"{name}_p99_ms"] / results["baseline_p99_ms"]
        extra_mib = results[f"{name}_node_mib"] - results["baseline_node_mib"]
        print(f"{name}: p99 is {p99_ratio:.2f} x baseline; node memory is {extra_mib:.0f} MiB above baseline")
        failures += [name] * (p99_ratio > MAX_P99_RATIO or extra_mib > MAX_EXTRA_MIB)
    print(f"FAIL: {' and '.join(failures)}" if failures else "PASS")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
