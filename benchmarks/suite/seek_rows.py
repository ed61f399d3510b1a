"""The rows that compare reads by count and by time on a long stream with the same reads on a short one.

The streams are written directly to the store of a stopped node. Over HTTP, concurrent appends would share records, and
sequential ones would take too long. Every append is therefore a separate record. The intervals between appends are
random, with occasional long pauses, as in a chat.
"""

import itertools
import json
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from random import Random

from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Bound, Measurement, Row, Target
from benchmarks.suite.testbed import Testbed
from benchmarks.systems.base import SystemUnderTest
from durable_streams_cluster.api.validation import MAX_READ_COUNT
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.http_api.headers import format_time
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams import state_machine
from durable_streams_cluster.streams.commands import Append, Create, Stamp

LONG_APPENDS = 1_000_000
SHORT_APPENDS = 100
SHORT_STREAMS = 200
"""Enough short streams that reads from random times rarely repeat a cached page."""
MESSAGES = 50
READS = 1_000
"""The number of reads in one trial."""
FIRST_APPEND_MS = 1_700_000_000_000
BATCH_APPENDS = 5_000
JSON = "application/json"


def seek(testbed: Testbed) -> Iterator[Row]:
    """Yield the server's CPU time per ``tail`` or ``since`` read that misses the page cache."""
    long_appends = testbed.scaled(LONG_APPENDS)
    streams = {"ours": {"long": long_appends}, "short": {f"short/{n}": SHORT_APPENDS for n in range(SHORT_STREAMS)}}
    rng = Random(0)
    intervals_ms = (
        1 + int(rng.expovariate(1 / (1_000 if rng.random() < 0.98 else 600_000))) for _ in itertools.count()
    )
    times_ms = list(itertools.accumulate(itertools.islice(intervals_ms, long_appends), initial=FIRST_APPEND_MS))
    system = testbed.server("ours")
    system.server.stop()
    _write_streams(system.server.folder / "data", streams["ours"] | streams["short"], times_ms)
    system.server.start()
    unused_limits = itertools.cycle(range(MESSAGES, MAX_READ_COUNT))

    def tail_query(_appends: int) -> str:
        return f"tail={MESSAGES}&limit={next(unused_limits)}"  # The limit only makes the read miss the page cache.

    def since_query(limit: int, appends: int) -> str:
        return f"since={format_time(times_ms[rng.randrange(appends - limit)])}&limit={limit}"

    def measure(query: Callable[[int], str], messages: int, name: str) -> Measurement:
        chosen = rng.choices(list(streams[name].items()), k=testbed.scaled(READS))
        return _time_reads(system, [f"/v1/stream/{path}?{query(appends)}" for path, appends in chosen], messages)

    for name, query, messages in (
        (f"tail={MESSAGES}", tail_query, MESSAGES),
        (f"since&limit={MESSAGES}", partial(since_query, MESSAGES), MESSAGES),
        ("since&limit=1", partial(since_query, 1), 1),
    ):
        title = f"Read with `{name}` from a stream of {long_appends:,} appends"
        trials = testbed.trials(list(streams), partial(measure, query, messages))
        targets = [Target(Bound(2, "short"), is_upper_bound=True)]
        yield Row(f"seek, {name}", title, "ms of CPU", trials, targets, key="cpu_ms")


def _write_streams(data_dir: Path, append_counts: Mapping[str, int], times_ms: list[int]) -> None:
    """Apply the commands that create and fill the streams, without advancing the Raft log."""
    kv = RocksKv.open(data_dir, memory_budget=256 * MIB)
    try:
        store = StreamStore(kv)
        applied = store.applied
        commands = _commands(append_counts, times_ms)
        while chunk := list(itertools.islice(commands, BATCH_APPENDS)):
            batch = WriteBatch()
            for command, wall_ms in chunk:
                store.stage(batch, state_machine.apply(store, command, Stamp(applied.cluster_ms, wall_ms)).writes)
            store.finish(batch, applied.index, applied.term, applied.cluster_ms, feature_level=applied.feature_level)
            kv.write(batch)
            store.commit()
            if kv.flush_due():
                kv.sync()
                kv.flush()
    finally:
        kv.close()


def _commands(append_counts: Mapping[str, int], times_ms: list[int]) -> Iterator[tuple[Create | Append, int]]:
    """Yield each command with its wall time. A message has about 100 bytes."""
    rng = Random(0)
    for path, count in append_counts.items():
        yield Create(path, JSON, None, None, False, b"", None), FIRST_APPEND_MS
        for number in range(count):
            body = b'{"n":%d,"text":"%b"}' % (number, rng.randbytes(40).hex().encode())
            yield Append(path, JSON, body, False, None, None), times_ms[number]


def _time_reads(system: SystemUnderTest, targets: list[str], messages: int) -> Measurement:
    """Send the reads sequentially on one connection."""
    connection = system.connect()
    latencies_ms = []
    cpu_before_s = _cpu_s(system.pid)
    try:
        for target in targets:
            started = time.perf_counter()
            connection.request("GET", target)
            response = connection.getresponse()
            body = response.read()
            latencies_ms.append(1000 * (time.perf_counter() - started))
            if response.status != 200 or len(json.loads(body)) != messages:
                raise LoadError(f"{system.name}: GET {target} returned HTTP {response.status}: {body[:200]!r}")
    finally:
        connection.close()
    cpu_ms = 1000 * (_cpu_s(system.pid) - cpu_before_s) / len(targets)
    return {"cpu_ms": cpu_ms, "p50_ms": statistics.median(latencies_ms)}


def _cpu_s(pid: int) -> float:
    """Return the CPU time of the process's main thread, which serves reads, at a finer resolution than a clock tick."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9
