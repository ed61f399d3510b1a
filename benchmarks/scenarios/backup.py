"""python -m benchmarks.scenarios.backup: a backup is made from a node, and verified, while appends go on at a steady
pace.

One node with default settings, which leads, stores and gives the backup at once: nobody takes a part of it away. It is
filled first; then appends of 100 bytes at the pace show what is normal, and go on while the backup is made and while it
is verified. Prints what the commands do, then a line of JSON; exit code 1 when a bound is broken.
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
"""How long it is looked at what is normal."""
SETTLE_S, SETTLED_MIB = 5.0, 1.0
"""A node that writes less than this in that time has nothing left to write out or to merge."""
SLOWER, ABOVE_MIB = 2.0, 128.0
"""The 99th percentile of appends beside that of before; the node's memory above what it had before."""
LOOK_S = 0.2


async def command(server: Server, pace: Pace, *arguments: str) -> dict[str, float]:
    """What one takes, and what it does to the node."""
    pace.begin()
    begun, most, own = time.monotonic(), 0.0, 0.0
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "durable_streams_client.cli", "admin", "backup", *arguments, env=server.environment()
    )
    ended = asyncio.ensure_future(process.wait())
    while not ended.done():
        most = max(most, server.resident_mb())
        with contextlib.suppress(OSError, IndexError):  # It has just ended.
            own = max(own, resident_mb(process.pid))
        await asyncio.wait([ended], timeout=LOOK_S)
    if ended.result():
        raise RuntimeError(f"{arguments[0]} ended with {ended.result()}")
    return {"s": time.monotonic() - begun, "node_mib": most, "command_mib": own, **figures(pace)}


def written_mib(server: Server) -> float:
    """What the node has written to disk."""
    assert server.process is not None
    counts = Path(f"/proc/{server.process.pid}/io").read_text()
    return int(counts.split("\nwrite_bytes: ")[1].split()[0]) / 2**20


async def prepare(server: Server, mebibytes: int) -> None:
    """A node that holds so much, and is done with storing it."""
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
    """The whole course; the figures by name."""
    pace = Pace(server.ports["http"], rate, small_append)
    found: dict[str, float] = {}
    async with pace.running():
        await asyncio.sleep(CALM_S)
        found["calm_node_mib"] = server.resident_mb()
        found |= {f"calm_{name}": value for name, value in figures(pace).items()}
        target = ("--target", f"127.0.0.1:{server.ports['grpc']}", *(("--rate", limit) if limit else ()))
        for name, arguments in (("create", (str(place), *target)), ("verify", (str(place),))):
            taken = await command(server, pace, name, *arguments)
            found |= {f"{name}_{key}": value for key, value in taken.items()}
            print(
                f"{name}: {taken['s']:.0f} s, p99 {taken['p99_ms']:.1f} ms, {found['calm_p99_ms']:.1f} before",
                flush=True,
            )
    return found


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.backup", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=20480, help="MiB that the node holds (default 20480)")
    parser.add_argument("--node", type=Path, metavar="DIR", help="where the node is; it stays there for the next time")
    parser.add_argument("--rate", type=float, default=1000, help="appends a second that go on (default 1000)")
    parser.add_argument("--limit", metavar="SIZE", help="the --rate of the backup, as 50MiB (default: the command's)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="backup-") as scratch:
        need = (1.25 if options.node and options.node.exists() else 2.5) * options.megabytes
        free = shutil.disk_usage(scratch).free / 2**20
        if free < need:
            parser.error(f"{scratch} has room for {free:.0f} MiB, and this takes up to {need:.0f}: set TMPDIR")
        place = Path(scratch) / "backups"
        with running_server(folder=options.node or Path(scratch) / "node") as server:
            asyncio.run(prepare(server, options.megabytes))
            found = asyncio.run(measure(server, place, options.rate, options.limit))
        found["stored_mib"] = sum(path.stat().st_size for path in place.rglob("*") if path.is_file()) / 2**20
    print(json.dumps({name: round(value, 1) for name, value in found.items()}))
    broken = []
    for name in ("create", "verify"):
        slower = found[f"{name}_p99_ms"] / found["calm_p99_ms"]
        above = found[f"{name}_node_mib"] - found["calm_node_mib"]
        print(f"{name}: p99 {slower:.2f} times that of before, {above:.0f} MiB more in the node")
        broken += [name] * (slower > SLOWER or above > ABOVE_MIB)
    print(f"BROKEN: {' and '.join(broken)}" if broken else "KEPT")
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
