"""The rows of closed-loop appends without readers: large, small, forwarded and batched appends."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

from benchmarks.loadgen import large_appends, workloads
from benchmarks.loadgen.producer import run_producer
from benchmarks.loadgen.wrk import LoadError, wrk
from benchmarks.suite.cases import Bound, Measurement, Row, Target
from benchmarks.suite.testbed import Testbed
from benchmarks.systems.base import SystemUnderTest
from benchmarks.systems.etcd import Etcd, encode_grpc_put, to_base64

LARGE_MEGABYTES = 3_000
DISK_MEGABYTES = 1_000
CONNECTIONS = 128
BATCH_MESSAGES = 100
BATCH_PRODUCERS = 16
PRODUCER_WINDOW = 1_000


def large(testbed: Testbed) -> Iterator[Row]:
    """Yield the rate and the write amplification of large appends, each time to an empty server."""
    megabytes = testbed.scaled(LARGE_MEGABYTES)

    def measure(name: str) -> Measurement:
        with testbed.fresh() as fresh:
            if name == "disk":
                return large_appends.write_to_disk(fresh.directory, testbed.scaled(DISK_MEGABYTES))
            return large_appends.append_large(fresh.server(name), megabytes)

    title = f"256 KiB appends to {large_appends.STREAMS} streams, {megabytes:,} MB"
    amplification = "Bytes written to disk per byte stored, same run"
    targets = [
        Target(Bound(1.0, "files"), Bound(0.8, "disk")),
        Target(Bound(4), Bound(2.5), is_upper_bound=True, key="write_amplification", title=amplification),
    ]
    yield Row("large", title, "MB/s", testbed.trials(("ours", "files", "disk"), measure), targets, key="mb_per_s")


def small(testbed: Testbed) -> Iterator[Row]:
    """Yield the rate of 100-byte appends to one stream, and on three nodes also to one stream per connection."""
    seconds = testbed.settings.seconds

    def measure(name: str) -> Measurement:
        if name == "etcd":
            return _put_keys(testbed.etcd, seconds)
        if name == "etcd-grpc":
            return _put_keys_by_grpc(testbed.etcd, testbed.directory, seconds)
        if name == "many-streams":
            return _append_small(testbed.server("cluster"), CONNECTIONS, seconds)
        return _append_small(testbed.server(name), 1, seconds)

    title = f"100-byte appends, {CONNECTIONS} connections"
    targets = [
        Target(Bound(1.0, "memory"), Bound(1.5, "memory"), title=f"{title}, one node"),
        Target(Bound(2, "etcd"), Bound(3, "etcd"), system="cluster", title=f"{title}, three nodes"),
    ]
    trials = testbed.trials(("ours", "memory", "cluster", "many-streams", "etcd", "etcd-grpc"), measure)
    yield Row("small", title, "appends/s", trials, targets)


def _append_small(system: SystemUnderTest, streams: int, seconds: float) -> Measurement:
    for index in range(streams):
        system.create(f"small{index}", "text/plain")
    return workloads.run_appends(system, "small", streams, CONNECTIONS, seconds)


def _put_keys(etcd: Etcd, seconds: float) -> Measurement:
    before = etcd.revision()
    script_args = [to_base64(b"bench"), to_base64(b"x" * workloads.RECORD_BYTES)]
    result = wrk([etcd.url], "put.lua", script_args, CONNECTIONS, seconds)
    if result["failed"] or etcd.revision() - before < result["succeeded"]:
        raise LoadError("etcd failed some puts, or stored fewer than it acknowledged")
    return result


def _put_keys_by_grpc(etcd: Etcd, directory: Path, seconds: float) -> Measurement:
    """Send puts on one HTTP/2 connection, and count them by the revision, because h2load ignores gRPC statuses."""
    body = directory / "put.bin"
    body.write_bytes(encode_grpc_put(b"bench", b"x" * workloads.RECORD_BYTES))
    command = ["h2load", "--clients=1", f"--max-concurrent-streams={CONNECTIONS}", f"--data={body}"]
    command += [f"--duration={round(1000 * seconds)}ms", f"{etcd.url}/etcdserverpb.KV/Put"]
    command += ["--header=content-type: application/grpc", "--header=te: trailers"]
    before = etcd.revision()
    process = subprocess.run(command, capture_output=True, text=True, timeout=seconds + 60, check=False)
    puts = etcd.revision() - before
    if process.returncode or not puts:
        raise LoadError(f"h2load failed, or etcd stored no put\n{process.stdout}{process.stderr}")
    return {"rate": puts / seconds}


def forwarding(testbed: Testbed) -> Iterator[Row]:
    """Yield the rate of 100-byte appends that are sent to all nodes, so that the followers forward two thirds."""

    def measure(name: str) -> Measurement:
        leader = testbed.server("cluster")
        leader.create("small0", "text/plain")
        urls = testbed.cluster.urls if name == "all-nodes" else [leader.server.url]
        return workloads.run_appends(leader, "small", 1, CONNECTIONS, testbed.settings.seconds, urls)

    title = f"100-byte appends, {CONNECTIONS} connections"
    trials = testbed.trials(("all-nodes", "cluster"), measure)
    target = Target(Bound(0.8, "cluster"), system="all-nodes", title=f"{title} across all nodes")
    yield Row("forwarding", title, "appends/s", trials, [target])


def batches(testbed: Testbed) -> Iterator[Row]:
    """Yield the rates of writers that put many messages into each append."""
    seconds = testbed.settings.seconds

    def post_batches() -> Measurement:
        system = testbed.server("ours")
        system.create("batches", "application/json")
        script_args = ["/v1/stream/batches", str(BATCH_MESSAGES)]
        result = wrk([system.server.url], "batches.lua", script_args, BATCH_PRODUCERS, seconds, threads=BATCH_PRODUCERS)
        if result["failed"]:
            raise LoadError(f"{result['failed']:.0f} batches were rejected")
        return result | {"rate": BATCH_MESSAGES * result["rate"]}

    def produce() -> Measurement:
        return run_producer(testbed.cluster.targets, PRODUCER_WINDOW, seconds)

    title = f"JSON batches of {BATCH_MESSAGES} from {BATCH_PRODUCERS} HTTP producers"
    yield Row("batches, HTTP", title, "messages/s", {"ours": post_batches}, [Target(Bound(100_000))])
    title = f"One SDK producer with {PRODUCER_WINDOW:,} records in flight"
    yield Row("batches, SDK", title, "records/s", {"cluster": produce})
