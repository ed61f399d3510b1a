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

from benchmarks.loadgen.open_loop import KIND, Pace
from benchmarks.scenarios.follower_catch_up import PREFIX, STREAMS, figures, fill, small_append
from tests.robustness.crash.wire import Connection
from tests.support.server_process import Server, resident_mb, running_server

CALM_S = 60.0
"""Duration of the baseline measurement."""
SETTLE_S, SETTLED_MIB = 5.0, 1.0
"""A node that writes less than this many MiB in this interval has finished its flushes and compactions."""
SLOWER, ABOVE_MIB = 2.0, 128.0
"""Limits relative to the baseline: the ratio of append p99, and the node's additional memory."""
LOOK_S = 0.2


async def command(server: Server, pace: Pace, *arguments: str) -> dict[str, float]:
    """Run a backup command and return its duration, the peak memory use and the append statistics."""
    pace.begin()
    begun, most, own = time.monotonic(), 0.0, 0.0
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "durable_streams_client.cli", "admin", "backup", *arguments, env=server.environment()
    )
    ended = asyncio.ensure_future(process.wait())
    while not ended.done():
        most = max(most, server.resident_mb())
        with contextlib.suppress(OSError, IndexError):  # The command has just exited.
            own = max(own, resident_mb(process.pid))
        await asyncio.wait([ended], timeout=LOOK_S)
    if ended.result():
        raise RuntimeError(f"backup {arguments[0]} exited with status {ended.result()}")
    return {"s": time.monotonic() - begun, "node_mib": most, "command_mib": own, **figures(pace)}


def written_mib(server: Server) -> float:
    """Return the total MiB that the node has written to disk."""
    assert server.process is not None
    counts = Path(f"/proc/{server.process.pid}/io").read_text()
    return int(counts.split("\nwrite_bytes: ")[1].split()[0]) / 2**20


async def prepare(server: Server, mebibytes: int) -> None:
    """Fill the node unless it already has the data, and wait for its background writes to finish."""
    port = server.ports["http"]
    connection = Connection("127.0.0.1", port)
    found = await connection.request("GET", f"{PREFIX}small/{STREAMS - 1}", {})
    connection.close()
    if found.status == 404:
        await fill(port, mebibytes, "stored")
        connection = Connection("127.0.0.1", port)
        for number in range(STREAMS):
            await connection.request("PUT", f"{PREFIX}small/{number}", KIND)
        connection.close()
    before = 0.0
    while (now := written_mib(server)) > before + SETTLED_MIB:
        before = now
        await asyncio.sleep(SETTLE_S)


async def measure(server: Server, place: Path, rate: float, limit: str | None) -> dict[str, float]:
    """Measure the baseline, the backup and its verification, and return the results by name."""
    pace = Pace(server.ports["http"], rate, small_append)
    found: dict[str, float] = {}
    async with pace.running():
        await asyncio.sleep(CALM_S)
        found["baseline_node_mib"] = server.resident_mb()
        found |= {f"baseline_{name}": value for name, value in figures(pace).items()}
        target = ("--target", f"127.0.0.1:{server.ports['grpc']}", *(("--rate", limit) if limit else ()))
        for name, arguments in (("create", (str(place), *target)), ("verify", (str(place),))):
            taken = await command(server, pace, name, *arguments)
            found |= {f"{name}_{key}": value for key, value in taken.items()}
            print(
                f"{name}: {taken['s']:.0f} s, p99 {taken['p99_ms']:.1f} ms (baseline {found['baseline_p99_ms']:.1f})",
                flush=True,
            )
    return found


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
        need = (1.25 if options.node and options.node.exists() else 2.5) * options.megabytes
        free = shutil.disk_usage(scratch).free / 2**20
        if free < need:
            parser.error(f"{scratch} has {free:.0f} MiB free, but up to {need:.0f} MiB are needed; set TMPDIR")
        place = Path(scratch) / "backups"
        with running_server(folder=options.node or Path(scratch) / "node") as server:
            asyncio.run(prepare(server, options.megabytes))
            found = asyncio.run(measure(server, place, options.rate, options.limit))
        found["stored_mib"] = sum(path.stat().st_size for path in place.rglob("*") if path.is_file()) / 2**20
    print(json.dumps({name: round(value, 1) for name, value in found.items()}))
    broken = []
    for name in ("create", "verify"):
        slower = found[f"{name}_p99_ms"] / found["baseline_p99_ms"]
        above = found[f"{name}_node_mib"] - found["baseline_node_mib"]
        print(f"{name}: p99 is {slower:.2f} x baseline; node memory is {above:.0f} MiB above baseline")
        broken += [name] * (slower > SLOWER or above > ABOVE_MIB)
    print(f"FAIL: {' and '.join(broken)}" if broken else "PASS")
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
