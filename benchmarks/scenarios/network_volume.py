"""Measure live chats and reads of old chats on a slow disk, with a large history and a cold page cache.

A shim adds 1 ms to each read that misses the page cache, and 2 ms to each fsync. A small memory budget, and an eviction
of the table files from the page cache four times per second, stand for a history that is much larger than memory.

On three nodes, 50 live chats start directly after each leadership transfer, and again without one as a control. On one
node, they run while 16 connections read random old chats as fast as they can. The exit code is 1 if a goal is missed.

The first run stores the history in --data-dir, which takes about 10 GB, and later runs reuse it. Delete the directory
after a change of the storage format. The warm rounds lock 3 GB of memory, which needs root or a high ulimit -l.
"""

import argparse
import contextlib
import ctypes
import json
import mmap
import os
import random
import shutil
import statistics
import struct
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from benchmarks.loadgen.tokens import Endpoint, run_chats
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.scenarios.network_volume_history import UNPACKED_INTERVAL, finish_compactions, load_history
from benchmarks.scenarios.packing import pid_of, read_metric, report
from benchmarks.suite.cases import Measurement
from durable_streams_cluster.admin.offline import inspect_data_dir, recover
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.identity import IdentityFile
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.support.cluster_process import LocalCluster
from tests.support.server_process import ROOT, Server, running

READ_DELAY_US = 1000
SYNC_DELAY_US = 2000
MEMORY_BUDGET = 256 * MIB
EVICTION_INTERVAL_S = 0.25
LIVE_CHATS = 50
READ_CONNECTIONS = 16
MCL_CURRENT = 1
"""The flag of ``mlockall`` that locks the existing mappings."""


class History(NamedTuple):
    """The description of a complete data directory."""

    chats: int
    base_port: int
    """The first port of the cluster, which its membership records."""


class DiskCounters(NamedTuple):
    """The delayed calls of all nodes."""

    reads: int
    event_loop_reads: int
    syncs: int


class ReadTrial(NamedTuple):
    """The result of reading old chats next to live ones."""

    chats_per_s: float
    live_p99_ms: float


class SlowDisk:
    """The compiled shim ``systems/slow_disk.c``, and its counters."""

    _COUNTERS = struct.Struct("3Q")

    def __init__(self, folder: Path) -> None:
        library = folder / "slow_disk.so"
        source = ROOT / "benchmarks" / "systems" / "slow_disk.c"
        subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC", "-o", library, source], check=True)
        self._counters = folder / "counters"
        self._counters.write_bytes(bytes(self._COUNTERS.size))
        self._environment = {
            "LD_PRELOAD": str(library),
            "SLOW_DISK_READ_US": str(READ_DELAY_US),
            "SLOW_DISK_SYNC_US": str(SYNC_DELAY_US),
            "SLOW_DISK_COUNTERS": str(self._counters),
        }

    @contextlib.contextmanager
    def running(self, server: Server) -> Iterator[None]:
        """Run a server with the shim."""
        with contextlib.ExitStack() as stack:
            with mock.patch.dict(os.environ, self._environment):
                stack.enter_context(running(server))
            yield

    def count_since(self, before: DiskCounters = DiskCounters(0, 0, 0)) -> DiskCounters:  # noqa: B008
        """Return the delayed calls since an earlier result, or since the start."""
        totals = self._COUNTERS.unpack(self._counters.read_bytes())
        return DiskCounters(*(total - earlier for total, earlier in zip(totals, before, strict=True)))


def _table_files(folder: Path) -> list[Path]:
    return [file for file in folder.rglob("*") if file.suffix in (".sst", ".blob")]


@contextlib.contextmanager
def warm_page_cache(folder: Path) -> Iterator[None]:
    """Lock the table files under ``folder`` into the page cache. Some virtual machines drop idle pages in seconds."""
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as stack:
        for file in _table_files(folder):
            with contextlib.suppress(FileNotFoundError), file.open("rb") as opened:
                stack.enter_context(mmap.mmap(opened.fileno(), 0, prot=mmap.PROT_READ))
        if libc.mlockall(MCL_CURRENT) != 0:
            raise LoadError(f"cannot lock the store in memory: {os.strerror(ctypes.get_errno())}; raise ulimit -l")
        stack.callback(libc.munlockall)
        yield


def evict_page_cache(folder: Path) -> None:
    for file in _table_files(folder):
        with contextlib.suppress(FileNotFoundError), file.open("rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def cold_page_cache(folder: Path) -> Iterator[None]:
    """Keep the table files under ``folder`` out of the page cache."""
    done = threading.Event()

    def evict_repeatedly() -> None:
        while not done.wait(EVICTION_INTERVAL_S):
            evict_page_cache(folder)

    evict_page_cache(folder)
    with ThreadPoolExecutor(1) as pool:
        evictions = pool.submit(evict_repeatedly)
        try:
            yield
        finally:
            done.set()
        evictions.result()


def copy_replica(source: Path, target: Path) -> None:
    """Replace the store of a stopped member with that of another, which is much faster than a snapshot."""
    identity = IdentityFile(target).read()
    assert identity is not None
    shutil.rmtree(target / "db")
    shutil.copytree(source / "db", target / "db")  # With hard links, the members would share the page cache.
    shutil.copy(source / "synced-batch", target / "synced-batch")
    with contextlib.closing(RocksKv.open(target, memory_budget=MEMORY_BUDGET)) as kv:
        batch = WriteBatch()
        batch.put(ColumnFamily.LOG, keys.INSTANCE_ID, identity.instance_id.to_bytes(8, "big"))
        kv.write(batch)
        kv.sync()


def distribute_history(folder: Path) -> None:
    """Copy the store of the cluster's first member to the other members, and to the single node."""
    first, *others = sorted((folder / "cluster" / "data").iterdir())
    finish_compactions(first, MEMORY_BUDGET)
    for other in others:
        copy_replica(first, other)
    single = folder / "single" / "data"
    shutil.copytree(first, single, ignore=shutil.ignore_patterns("ballast"))
    recover(inspect_data_dir(single), random.randrange)
    os.sync()  # The kernel does not evict dirty pages.


def prepare_history(folder: Path, max_chats: int, max_seconds: float) -> History:
    """Return the history in ``folder``. Store it first if it is missing or incomplete."""
    description = folder / "history.json"
    if description.exists():
        return History(**json.loads(description.read_text()))
    for name in ("cluster", "single"):
        shutil.rmtree(folder / name, ignore_errors=True)
    cluster = LocalCluster(folder / "cluster")
    with running(cluster):
        report("loading")
    history = History(load_history(cluster.folder / "data" / "n1", max_chats, max_seconds), cluster.base_port)
    distribute_history(folder)
    description.write_text(json.dumps(history._asdict()))
    return history


def _format_live(live: Measurement) -> str:
    return f"live p50 {live['p50_ms']:.1f} ms, p99 {live['p99_ms']:.1f} ms"


def measure_leader_changes(folder: Path, history: History, disk: SlowDisk, rounds: int, seconds: float) -> list[float]:
    """Return the p99 of live chats after each leadership transfer, in milliseconds."""
    cluster = LocalCluster(folder / "cluster", memory_budget=str(MEMORY_BUDGET))
    cluster.base_port = history.base_port
    results = []
    with cold_page_cache(cluster.folder), disk.running(cluster):
        for _ in range(rounds):
            number = (cluster.names.index(cluster.leader()) + 1) % cluster.nodes
            body = json.dumps({"to": cluster.names[number]}).encode()
            url = f"{cluster.url}/v1/admin/transfer-leadership"
            before = disk.count_since()
            urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})).close()
            endpoint = Endpoint(int(cluster.urls[number].rpartition(":")[2]), list(cluster.pids.values()))
            live = run_chats(endpoint, LIVE_CHATS, seconds, warm_up_s=0)
            calls = disk.count_since(before)
            report(
                f"three nodes, after a transfer to {cluster.names[number]}: {_format_live(live)}; "
                f"{calls.syncs / seconds / cluster.nodes:,.0f} syncs/s and "
                f"{calls.reads / seconds / cluster.nodes:,.0f} disk reads/s per node, "
                f"{calls.event_loop_reads} on the event loops; load average {os.getloadavg()[0]:.1f}"
            )
            results.append(live["p99_ms"])
            control = run_chats(endpoint, LIVE_CHATS, seconds, warm_up_s=0)
            report(f"  control without a transfer: {_format_live(control)}")
    return results


def run_read_trial(server: Server, history: History, disk: SlowDisk, form: str, seconds: float) -> ReadTrial:
    """Read old chats of one form, ``packed`` or ``unpacked``, next to the live chats."""
    arguments = [str(history.chats), str(UNPACKED_INTERVAL), form, str(random.getrandbits(31))]
    before = disk.count_since()
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(wrk, [server.url], "old_chats.lua", arguments, READ_CONNECTIONS, seconds)
        live = run_chats(Endpoint(server.ports["http"], [pid_of(server)]), LIVE_CHATS, seconds, warm_up_s=0)
    reads = reading.result()
    if reads["failed"]:
        raise LoadError(f"{reads['failed']} reads of old chats failed")
    calls = disk.count_since(before)
    report(
        f"  {reads['rate']:,.0f} chats/s, p50 {reads['p50_ms']:.0f} ms; {_format_live(live)}; "
        f"{calls.syncs / seconds:,.0f} syncs/s, {calls.reads / reads['succeeded']:.1f} disk reads per chat, "
        f"{calls.event_loop_reads} of {calls.reads:,} on the event loop; load average {os.getloadavg()[0]:.1f}"
    )
    return ReadTrial(reads["rate"], live["p99_ms"])


def measure_reads(folder: Path, history: History, disk: SlowDisk, rounds: int, seconds: float) -> dict[str, bool]:
    """Measure one node with a warm and with a cold page cache. Return whether each goal is met."""
    server = Server(folder / "single", memory_budget=str(MEMORY_BUDGET))
    rates: dict[tuple[str, str], float] = {}
    worst_p99_ms: dict[tuple[str, str], float] = {}
    with disk.running(server):
        first_term = read_metric(server, "raft_term")
        # The cold rounds come first, so that they include the work that follows a start.
        for cache, set_page_cache in (("cold", cold_page_cache), ("warm", warm_page_cache)):
            with set_page_cache(server.folder):
                for form in ("packed", "unpacked"):
                    report(f"one node, {cache} cache, {form} chats:")
                    trials = [run_read_trial(server, history, disk, form, seconds) for _ in range(rounds)]
                    rates[cache, form] = statistics.median(trial.chats_per_s for trial in trials)
                    worst_p99_ms[cache, form] = max(trial.live_p99_ms for trial in trials)
        elections = read_metric(server, "raft_term") - first_term
    report(f"unpacked chats/s: {rates['cold', 'unpacked']:,.0f} cold, {rates['warm', 'unpacked']:,.0f} warm")
    rate = rates["cold", "packed"]
    min_rate = min(1000, 0.8 * rates["warm", "packed"])
    p99_ms = worst_p99_ms["cold", "packed"]
    return {
        f"{rate:,.0f} packed chats/s with a cold cache (at least {min_rate:,.0f})": rate >= min_rate,
        f"live p99 of {p99_ms:.0f} ms in the worst round of those reads (under 100)": p99_ms < 100,
        f"{elections:.0f} elections (none)": elections == 0,
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.network_volume", description=__doc__)
    parser.add_argument("--data-dir", type=Path, default=ROOT / ".cache" / "network-volume", help="default %(default)s")
    parser.add_argument("--chats", type=int, default=1_000_000, help="chats in the history (default %(default)s)")
    parser.add_argument("--load-seconds", type=float, default=600, help="time limit for loading (default %(default)s)")
    parser.add_argument("--nodes", type=int, nargs="*", choices=(1, 3), default=[1, 3], help="default: both parts")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each measurement (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=10, help="length of a round (default %(default)s)")
    options = parser.parse_args()
    folder = options.data_dir.resolve()
    history = prepare_history(folder, options.chats, options.load_seconds)
    report(f"the history has {history.chats:,} chats")
    disk = SlowDisk(folder)
    goals: dict[str, bool] = {}
    if 1 in options.nodes:
        goals |= measure_reads(folder, history, disk, options.rounds, options.seconds)
    if 3 in options.nodes:
        p99_ms = max(measure_leader_changes(folder, history, disk, options.rounds, options.seconds))
        goals[f"live p99 of {p99_ms:.0f} ms after the worst leader change (under 50)"] = p99_ms < 50
    for goal, is_met in goals.items():
        print("PASS" if is_met else "FAIL", goal)
    return int(not all(goals.values()))


if __name__ == "__main__":
    sys.exit(main())
