"""The rows of catch-up reads, and of many live readers of one stream."""

import functools
import uuid
from collections.abc import Iterator

from benchmarks.loadgen import workloads
from benchmarks.loadgen.wrk import wrk
from benchmarks.suite.cases import Bound, Measurement, Row, Target
from benchmarks.suite.testbed import Testbed

CATCH_UP_MEGABYTES = 100
READERS = 1_000
MESSAGES = 100


def reads(testbed: Testbed) -> Iterator[Row]:
    """Yield the rates of catch-up reads of a small stream and of large streams."""
    megabytes = testbed.scaled(CATCH_UP_MEGABYTES)

    @functools.cache
    def fill_once(name: str, append_bytes: int, total_bytes: int) -> str:
        path = f"reads/{append_bytes}-{total_bytes}"
        workloads.fill(testbed.server(name), path, append_bytes, total_bytes // append_bytes)
        return path

    def read_small(name: str) -> Measurement:
        target = f"/v1/stream/{fill_once(name, workloads.RECORD_BYTES, 1_000)}?offset=-1"
        return wrk([testbed.server(name).server.url], "read.lua", [target], 32, testbed.settings.seconds)

    def catch_up(append_bytes: int) -> Measurement:
        path = fill_once("ours", append_bytes, megabytes * workloads.MEGABYTE)
        return workloads.catch_up(testbed.server("ours"), path, megabytes)

    trials = testbed.trials(("ours", "memory", "files"), read_small)
    yield Row("reads, 1 KB", "Reads of a 1 KB stream, 32 connections", "reads/s", trials, [Target(Bound(1, "memory"))])
    for size, min_mb_per_s in ((workloads.RECORD_BYTES, 150), (workloads.MEGABYTE, 500)):
        title = f"Catch-up read of {megabytes} MB of {size:,}-byte appends"
        trials = {"ours": functools.partial(catch_up, size)}
        yield Row(f"reads, {size:,}-byte appends", title, "MB/s", trials, [Target(Bound(min_mb_per_s))])


def fan_out(testbed: Testbed) -> Iterator[Row]:
    """Yield the delivery rate to many readers. The file-backed reference server would need more than a minute."""
    readers = testbed.scaled(READERS)

    def measure(name: str) -> Measurement:
        return workloads.fan_out(testbed.server(name), f"fan-out/{uuid.uuid4().hex}", readers, MESSAGES)

    trials = testbed.trials(("ours", "memory"), measure)
    targets = [Target(Bound(1.5, "memory"))]
    yield Row("fan-out", f"{readers:,} SSE readers of one stream", "deliveries/s", trials, targets)
