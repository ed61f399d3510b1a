"""The single-node rows (1-3, 7-11), which compare this server with the reference server and Redis."""

import threading
from collections.abc import Iterator
from functools import partial

from benchmarks.loadgen import latency, workloads
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.suite.cases import Figures, Row, Take
from benchmarks.systems.base import Contender
from benchmarks.systems.redis import Redis
from tests.support.server_process import resident_mb

BATCH = 100
PRODUCERS = 16
READERS = 1000
MESSAGES = 100


def rows(found: dict[str, Contender], redis: Redis | None, catch_up_mb: int) -> Iterator[Row]:
    """Yield the single-node rows for the running systems."""
    for contender in found.values():
        for streams in (1, 128):
            workloads.make_streams(contender, f"bench/{streams}/", streams)

    def appends(streams: int, connections: int) -> dict[str, Take]:
        takes: dict[str, Take] = {
            name: partial(workloads.appends, contender, f"bench/{streams}/", streams, connections)
            for name, contender in found.items()
        }
        if redis is not None and streams == 1:
            takes["redis"] = partial(redis.appends, connections)
        return takes

    unit = "appends/s"
    yield Row("1", "1 stream, 128 connections", unit, appends(1, 128), {"files": 20, "memory": 1})
    yield Row("1b", "1 stream, 32 connections", unit, appends(1, 32))
    yield Row("2", "128 streams, 128 connections", unit, appends(128, 128), {"files": 8, "memory": 1})
    yield Row("3", "1 stream, 1 connection", unit, appends(1, 1), {"files": 2})
    ours = found.get("ours")
    if ours is not None:
        yield Row(
            "7", f"JSON batches of {BATCH}, {PRODUCERS} producers", "messages/s", {"ours": batches(ours)}, least=1e5
        )
    yield small_reads(found)
    if ours is not None:
        for size, least in ((100, 150.0), (workloads.MEGABYTE, 500.0)):
            title = f"catch-up of {catch_up_mb} MB in appends of {size:,} bytes"
            yield Row(f"9, {size:,} bytes", title, "MB/s", {"ours": catch_up(ours, size, catch_up_mb)}, least=least)
    yield from fan_out(found)
    if ours is not None:
        port = ours.server.ports["http"]
        take = partial(latency.woken, port, port, "bench/long-poll")
        yield Row("11, one node", "append to delivery at a waiting long-poll, p50", "ms", {"ours": take}, most=2.0)


def traced_syncs(contender: Contender, _: float) -> Figures:
    """Measure appends per fsync with strace, independently of the server's metrics. The result is 0 without fsyncs."""
    found = workloads.traced_syncs(contender, "bench/1/", 128, contender.server.folder / "strace.txt")
    if found is None:
        raise LoadError("strace is not installed or is not permitted to attach")
    return {"rate": found["appends"] / found["calls"] if found["calls"] else 0.0}


def batches(contender: Contender) -> Take:
    """Return the trial for row 7: idempotent producers that send JSON batches over HTTP."""
    contender.create("bench/batches", "application/json")

    def take(seconds: float) -> Figures:
        words = ["/v1/stream/bench/batches", str(BATCH)]
        figures = wrk([contender.server.url], "batches.lua", words, PRODUCERS, seconds, threads=PRODUCERS)
        if figures["failed"]:
            raise LoadError(f"{figures['failed']:.0f} batches were rejected")
        return figures | {"rate": BATCH * figures["rate"]}

    return take


def small_reads(found: dict[str, Contender]) -> Row:
    """Return row 8: repeated catch-up reads of a 1 KB stream."""
    for contender in found.values():
        contender.create("bench/small", "text/plain")
        for _ in range(10):
            contender.append("bench/small", b"x" * workloads.SIZE)

    def take(contender: Contender, seconds: float) -> Figures:
        return wrk([contender.server.url], "read.lua", ["/v1/stream/bench/small?offset=-1"], 32, seconds)

    takes: dict[str, Take] = {name: partial(take, contender) for name, contender in found.items()}
    return Row("8", "catch-up reads of 1 KB, 32 connections", "reads/s", takes, {"memory": 1})


def catch_up(contender: Contender, size: int, megabytes: int) -> Take:
    """Return the trial for row 9: one reader's catch-up throughput, and the node's memory growth during the read."""
    path = f"bench/catch-up-{size}"
    filled: list[bool] = []

    def take(_: float) -> Figures:
        if not filled:
            workloads.fill(contender, path, size, megabytes)
            filled.append(True)
        assert contender.server.process is not None
        pid = contender.server.process.pid
        before = resident_mb(pid)
        most, watching = [before], threading.Event()

        def watch() -> None:
            while not watching.wait(0.05):
                most.append(resident_mb(pid))

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            figures = workloads.catch_up(contender, path, megabytes, passes=1)
        finally:
            watching.set()
            watcher.join()
        return figures | {"growth_mib": max(most) - before}

    return take


def fan_out(found: dict[str, Contender]) -> Iterator[Row]:
    """Yield the rows for SSE fan-out (10).

    The file-backed reference server is excluded, because it cannot deliver to 1,000 readers within a minute.
    """
    number = iter(range(1_000_000))
    rates: list[float] = []

    def take(contender: Contender, _: float) -> Figures:
        figures = workloads.fan_out(contender, f"bench/fan-out-{next(number)}", READERS, MESSAGES)
        if contender.name == "ours":
            rates.append(figures["rate"])
        return figures

    takers = {name: contender for name, contender in found.items() if name != "files"}
    takes: dict[str, Take] = {name: partial(take, contender) for name, contender in takers.items()}
    yield Row("10", f"{READERS} SSE readers of one stream", "deliveries/s", takes, {"memory": 1.5})
    if "ours" not in found:
        return

    def paced(seconds: float) -> Figures:
        """Measure the latency at half of the delivery rate that the previous trial reached."""
        return latency.paced(found["ours"], f"bench/paced-{next(number)}", READERS, rates[-1] / 2 / READERS, seconds)

    yield Row("10, delay", "delivery latency at half that rate, p99", "ms", {"ours": paced}, most=50.0)
