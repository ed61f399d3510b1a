"""Faults in a running node: failed or slow system calls, and a second process on the data directory."""

import asyncio
import errno
import fnmatch
import re
from collections import Counter
from pathlib import Path
from typing import Final

from tests.robustness.disk_faults.harness import UNLIMITED, FaultHarness, FaultServer, ViolationError
from tests.robustness.power_loss.shim import ALL_CALLS, CallKind, Rule
from tests.support.server_process import Server
from tests.support.urls import open_url

EXITED = (
    "exit 1; names the file or call and the next step; no response to in-flight requests; no acknowledged write lost"
)
STARTED = "started despite the error; no acknowledged write lost"
COMPACTION_RETRIED = "compaction ran out of disk space and is retried later; no acknowledged write lost"
START_FAILED = "failed to start, exit 1; no acknowledged write lost after the next start"
STALLED = "no 429 during the stall; event loop lag below 0.5 s; no acknowledged write lost"
LOCKED = "exit 2, names the lock holder; the first process is unaffected"

TARGET_FILES: Final = {
    "WAL": ("data/db/*.log", 300),
    "SST": ("data/db/*.sst", 12),
    "MANIFEST": ("data/db/MANIFEST-*", 8),
    "synced-batch": ("data/synced-batch", 3),
}
"""For each file kind, its path pattern and the maximum number of calls that succeed before one fails."""
RESPONSES_UNTIL_SST_WRITE: Final = 1500
"""Number of responses after which an SST file has certainly been written."""


def fail_call(folder: Path, seed: str, file: str, kind: CallKind) -> str:
    """Fail one random fsync or write. The node must exit without responding to requests whose outcome is unknown."""
    server = FaultServer(folder, flush_bytes=64 << 10)
    harness = FaultHarness(server, server.data_dir, seed)
    pattern, max_skipped = TARGET_FILES[file]
    error = errno.EIO if kind is CallKind.SYNC else harness.rng.choice([errno.EIO, errno.ENOSPC])
    try:
        harness.start()
        harness.run_load(harness.rng.randint(10, 100))
        rule = server.shim.add_rule(
            Rule({kind}, pattern, error=error, skip=harness.rng.randint(0, max_skipped), times=1)
        )
        first_op = len(harness.history.ops)
        # Run until the node exits. It keeps running only if the error was ENOSPC during a compaction.
        may_survive = file == "SST" and error == errno.ENOSPC
        harness.run_load(RESPONSES_UNTIL_SST_WRITE if may_survive else UNLIMITED)
        hits = server.shim.counts(rule)[1]
        server.shim.clear()
        if (
            may_survive
            and hits
            and "compaction ran out of disk space" in (folder / "stderr.log").read_text(errors="replace")
        ):
            harness.verify_recovery()
            return COMPACTION_RETRIED
        error_line = harness.wait_for_error()
        if not hits:
            raise ViolationError(f"node exited before the fault was injected: {error_line}")
        if not fnmatch.filter(re.findall(r"/[\w.-]+(?=[:' ])", error_line), f"/{pattern.rpartition('/')[2]}"):
            raise ViolationError(f"error does not name the file: {error_line}")
        statuses = {op.status for op in harness.history.ops[first_op:] if op.outcome == "unknown" and op.status}
        if statuses:
            raise ViolationError(f"in-flight requests got responses: {statuses}")
        harness.start()
        harness.verify_recovery()
    finally:
        harness.close()
    return EXITED


def fail_call_at_start(folder: Path, seed: str) -> str:
    """Fail one random system call during startup."""
    server = FaultServer(folder, flush_bytes=64 << 10)
    harness = FaultHarness(server, server.data_dir, seed)
    try:
        harness.start()
        harness.run_load(harness.rng.randint(100, 300), server.kill)
        error = harness.rng.choice([errno.EIO, errno.ENOSPC])
        server.shim.add_rule(Rule(ALL_CALLS, "data/*", error=error, skip=harness.rng.randint(0, 60), times=1))
        error_line = harness.try_start()
        if error_line and str(server.shim.root) not in error_line:
            raise ViolationError(f"error does not name the file: {error_line}")
        server.shim.clear()
        if error_line:
            harness.start()
            harness.verify_recovery()
            return START_FAILED
        harness.run_load(harness.rng.randint(30, 100))
        if not harness._is_running():
            harness.wait_for_error()
            harness.start()
        harness.verify_recovery()
    finally:
        harness.close()
    return STARTED


def stall_writes(folder: Path, seed: str) -> str:
    """Slow down SST writes until RocksDB stalls. The node must delay writes without blocking its event loop."""
    server = FaultServer(folder, flush_bytes=16 << 10)
    harness = FaultHarness(server, server.data_dir, seed)
    try:
        harness.start()
        harness.run_load(harness.rng.randint(10, 100))
        delay_ms = harness.rng.uniform(300, 900)
        server.shim.add_rule(Rule({CallKind.WRITE, CallKind.SYNC}, "data/db/*.sst", delay_ms=delay_ms))
        first_op = len(harness.history.ops)
        harness.run_load(UNLIMITED, None, lambda: _check_responsive(server, harness, first_op))
        server.shim.clear()
        harness.run_load(harness.rng.randint(50, 100), server.kill)
        harness.start()
        harness.verify_recovery()
    finally:
        harness.close()
    return STALLED


async def _check_responsive(server: Server, harness: FaultHarness, first_op: int) -> None:
    """Wait for a write stall and five more samples of the event loop lag. Check the lag, and that no write got 429."""
    counts: Counter[str] = Counter()
    samples_before_stall = 0
    while counts["+Inf"] < samples_before_stall + 5:
        await asyncio.sleep(0.05)
        if not harness._is_running():
            raise ViolationError(f"node exited during the write stall: {harness.wait_for_error()}")
        metrics = await asyncio.to_thread(_fetch_metrics, server)
        lag_buckets = re.findall(r'event_loop_lag_seconds_bucket\{le="([^"]+)"\} ([0-9.]+)', metrics)
        counts = Counter({bound: int(float(count)) for bound, count in lag_buckets})
        if "write stall" not in harness.process.stderr:
            samples_before_stall = counts["+Inf"]
    if any(op.status == 429 for op in harness.history.ops[first_op:]):
        raise ViolationError("a write got 429 during the write stall")
    if counts["+Inf"] - counts["0.5"] > 1:  # Allow one outlier, because the host itself may have stalled.
        raise ViolationError(f"event loop lag exceeded 0.5 s: {dict(counts)}")


def _fetch_metrics(server: Server) -> str:
    with open_url(server.ops_url + "/metrics", timeout=20) as response:
        return str(response.read().decode())


def start_second_process(folder: Path, seed: str) -> str:
    """Start a second node on the same data directory at a random moment."""
    first = FaultServer(folder, flush_bytes=64 << 10)
    harness = FaultHarness(first, first.data_dir, seed)
    second = FaultServer(folder / "second")
    second.shim = first.shim
    try:
        harness.start()

        async def start_second() -> None:
            await asyncio.sleep(harness.rng.uniform(0.0, 0.3))
            process = await asyncio.to_thread(second.launch)
            code = await asyncio.to_thread(process.wait)
            if code != 2 or f"is in use by another process (pid {harness.process.pid})" not in process.stderr:
                raise ViolationError(f"second process exited with code {code}: {process.stderr[-1000:]}")
            await asyncio.sleep(harness.rng.uniform(0.0, 0.3))

        harness.run_load(UNLIMITED, None, start_second)
        if not harness._is_running():
            raise ViolationError(f"first process exited: {harness.wait_for_error()}")
        harness.verify_recovery()
    finally:
        if second.process is not None and second.process.running:
            second.kill()
        harness.close()
    return LOCKED
