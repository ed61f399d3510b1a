"""Faults in a running node: failed or slow system calls, and a second process on the data directory."""

import asyncio
import errno
import fnmatch
import re
import urllib.request
from collections import Counter
from pathlib import Path
from typing import Final

from tests.robustness.disk_faults.harness import NEVER, ContradictionError, FaultServer, Life
from tests.robustness.power_loss.shim import ANY, Kind, Rule
from tests.support.server_process import Server

ENDED = (
    "exit 1; names the file or call and the next step; no response to in-flight requests; no acknowledged write lost"
)
CAME_UP = "started despite the error; no acknowledged write lost"
WENT_ON = "compaction ran out of disk space and is retried later; no acknowledged write lost"
NOT_STARTED = "failed to start, exit 1; no acknowledged write lost after the next start"
STALLED = "429 during the stall; event loop lag below 0.5 s; no acknowledged write lost"
LOCKED = "exit 2, names the lock holder; the first process is unaffected"

CALLS: Final = {
    "WAL": ("data/db/*.log", 300),
    "SST": ("data/db/*.sst", 12),
    "MANIFEST": ("data/db/MANIFEST-*", 8),
    "synced-batch": ("data/synced-batch", 3),
}
"""For each file kind, its path pattern and the maximum number of calls that succeed before one fails."""
MANY: Final = 1500
"""Number of responses after which an SST file has certainly been written."""


def failing(folder: Path, seed: str, file: str, kind: Kind) -> str:
    """Fail one random fsync or write. The node must exit without responding to requests whose outcome is unknown."""
    server = FaultServer(folder, flush_bytes=64 << 10)
    life = Life(server, server.data, seed)
    pattern, most = CALLS[file]
    error = errno.EIO if kind is Kind.SYNC else life.chance.choice([errno.EIO, errno.ENOSPC])
    try:
        life.begin()
        life.load(life.chance.randint(10, 100))
        rule = server.shim.rule(Rule({kind}, pattern, error=error, skip=life.chance.randint(0, most), times=1))
        begun = len(life.history.ops)
        # Run until the node exits. It keeps running only if the error was ENOSPC during a compaction.
        may_go_on = file == "SST" and error == errno.ENOSPC
        life.load(MANY if may_go_on else NEVER)
        hit = server.shim.counts(rule)[1]
        server.shim.clear()
        if (
            may_go_on
            and hit
            and "compaction ran out of disk space" in (folder / "stderr.log").read_text(errors="replace")
        ):
            life.go_on()
            return WENT_ON
        words = life.last_words()
        if not hit:
            raise ContradictionError(f"node exited before the fault was injected: {words}")
        if not fnmatch.filter(re.findall(r"/[\w.-]+(?=[:' ])", words), f"/{pattern.rpartition('/')[2]}"):
            raise ContradictionError(f"error does not name the file: {words}")
        told = {op.status for op in life.history.ops[begun:] if op.outcome == "unknown" and op.status}
        if told:
            raise ContradictionError(f"in-flight requests got responses: {told}")
        life.begin()
        life.go_on()
    finally:
        life.end()
    return ENDED


def failing_start(folder: Path, seed: str) -> str:
    """Fail one random system call during startup."""
    server = FaultServer(folder, flush_bytes=64 << 10)
    life = Life(server, server.data, seed)
    try:
        life.begin()
        life.load(life.chance.randint(100, 300), server.kill)
        error = life.chance.choice([errno.EIO, errno.ENOSPC])
        server.shim.rule(Rule(ANY, "data/*", error=error, skip=life.chance.randint(0, 60), times=1))
        refused = life.launch()
        if refused and str(server.shim.root) not in refused:
            raise ContradictionError(f"error does not name the file: {refused}")
        server.shim.clear()
        if refused:
            life.begin()
            life.go_on()
            return NOT_STARTED
        life.load(life.chance.randint(30, 100))
        if not life._running():
            life.last_words()
            life.begin()
        life.go_on()
    finally:
        life.end()
    return CAME_UP


def stall(folder: Path, seed: str) -> str:
    """Slow down SST writes until RocksDB stalls. The node must reject writes without blocking its event loop."""
    server = FaultServer(folder, flush_bytes=16 << 10)
    life = Life(server, server.data, seed)
    try:
        life.begin()
        life.load(life.chance.randint(10, 100))
        slow = life.chance.uniform(300, 900)
        server.shim.rule(Rule({Kind.WRITE, Kind.SYNC}, "data/db/*.sst", delay_ms=slow))
        begun = len(life.history.ops)
        life.load(NEVER, None, lambda: _probe(server, life, begun))
        server.shim.clear()
        life.load(life.chance.randint(50, 100), server.kill)
        life.begin()
        life.go_on()
    finally:
        life.end()
    return STALLED


async def _probe(server: Server, life: Life, begun: int) -> None:
    """Poll the metrics until 50 operations have been rejected, then check the event loop lag."""
    refused = 0
    while refused < 50:
        await asyncio.sleep(0.05)
        if not life._running():
            raise ContradictionError(f"node exited during the write stall: {life.last_words()}")
        shown = await asyncio.to_thread(_metrics, server)
        refused = sum(op.status in (429, 503) for op in life.history.ops[begun:])
    late = re.findall(r'event_loop_lag_seconds_bucket\{le="([^"]+)"\} ([0-9.]+)', shown)
    counts = Counter({bound: float(count) for bound, count in late})
    if counts["+Inf"] - counts["0.5"] > 1:  # Allow one outlier, because the host itself may have stalled.
        raise ContradictionError(f"event loop lag exceeded 0.5 s: {late}")


def _metrics(server: Server) -> str:
    with urllib.request.urlopen(server.ops_url + "/metrics", timeout=20) as answer:
        return str(answer.read().decode())


def second_process(folder: Path, seed: str) -> str:
    """Start a second node on the same data directory at a random moment."""
    first = FaultServer(folder, flush_bytes=64 << 10)
    life = Life(first, first.data, seed)
    second = FaultServer(folder / "second")
    second.shim = first.shim
    try:
        life.begin()

        async def start_second() -> None:
            await asyncio.sleep(life.chance.uniform(0.0, 0.3))
            process = await asyncio.to_thread(second.launch)
            code = await asyncio.to_thread(process.wait)
            if code != 2 or f"is in use by another process (pid {life.process.pid})" not in process.errors:
                raise ContradictionError(f"second process exited with code {code}: {process.errors[-1000:]}")
            await asyncio.sleep(life.chance.uniform(0.0, 0.3))

        life.load(NEVER, None, start_second)
        if not life._running():
            raise ContradictionError(f"first process exited: {life.last_words()}")
        life.go_on()
    finally:
        if second.process is not None and second.process.running:
            second.kill()
        life.end()
    return LOCKED
