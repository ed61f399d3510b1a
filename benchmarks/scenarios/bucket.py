"""Measure the cold tier against a local SeaweedFS: cold reads, the space per chat, and the effect of uploads.

The history is that of ``benchmarks.scenarios.packing``. Run ``make .cache/seaweedfs/.installed`` first. SeaweedFS
shares the machine with the node, and has no network latency. The exit code is 1 if a goal is missed.
"""

import argparse
import contextlib
import http.client
import json
import os
import statistics
import sys
import tempfile
import time
import uuid
from pathlib import Path
from random import Random
from typing import NamedTuple
from zlib import crc32

import obstore

from benchmarks.loadgen.tokens import Endpoint, run_chats
from benchmarks.loadgen.wrk import LoadError
from benchmarks.scenarios.packing import (
    CHAT_APPENDS,
    LIVE_CHATS,
    SAMPLED_CHATS,
    load_history,
    pid_of,
    read_metric,
    report,
    running_copy,
    wait_for,
    wait_for_compactions,
)
from durable_streams_cluster.common.limits import KIB, MIB
from tests.e2e.bucket.harness import BINARY, count_requests, count_uploaded_bytes, wait_until_offloaded
from tests.support.seaweedfs import BUCKET, SeaweedFs, running_seaweedfs
from tests.support.server_process import LOOPBACK, Server, running

RECLAIM_TIMEOUT_S = 35
IDLE_S = 5
"""Time without an upload after which an idle node has no backlog. It uploads at least once per second otherwise."""
APPEND_BYTES = 64 * KIB
LONG_READ_ROUNDS = 3


class ChatReads(NamedTuple):
    """The latencies of reading a sample of the chats once each, and a checksum of their content."""

    latencies_ms: list[float]
    checksum: int

    def __str__(self) -> str:
        percentiles = statistics.quantiles(self.latencies_ms, n=100, method="inclusive")
        return f"median {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms"


def create_prefix() -> str:
    return f"s3://{BUCKET}/{uuid.uuid4().hex}"


def connect(server: Server) -> contextlib.closing[http.client.HTTPConnection]:
    return contextlib.closing(http.client.HTTPConnection(LOOPBACK, server.ports["http"]))


def read_chats(server: Server, chats: int) -> ChatReads:
    latencies_ms = []
    checksum = 0
    with connect(server) as connection:
        for number in Random(0).sample(range(chats), min(chats, SAMPLED_CHATS)):
            started = time.perf_counter()
            connection.request("GET", f"/v1/stream/history/{number}?offset=-1")
            body = connection.getresponse().read()
            latencies_ms.append(1000 * (time.perf_counter() - started))
            if len(json.loads(body)) != CHAT_APPENDS:
                raise LoadError(f"chat {number} is incomplete: {body[:200]!r}")
            checksum = crc32(body, checksum)
    return ChatReads(latencies_ms, checksum)


def measure_local_bytes(server: Server) -> int:
    """Wait until a node has reclaimed its dead data, and return the size of its table, blob and WAL files."""
    with contextlib.suppress(LoadError):  # Files with little dead data are not compacted. They count as they are.
        wait_for(lambda: read_metric(server, "store_dead_bytes") == 0, "reclamation", RECLAIM_TIMEOUT_S)
    wait_for_compactions(server)
    files = (server.folder / "data" / "db").iterdir()
    return sum(file.stat().st_size for file in files if file.suffix in (".sst", ".blob", ".log"))


def measure_packed(server: Server, chats: int) -> ChatReads:
    with running_copy(server, "1s") as copy:
        wait_for(lambda: read_metric(copy, "packed_blocks_total") >= chats, "packing")
        local_bytes = measure_local_bytes(copy)
        reads = read_chats(copy, chats)
    report(f"packed: {local_bytes / chats:,.0f} local bytes per chat; reading a chat: {reads}")
    return reads


def measure_cold(server: Server, chats: int) -> tuple[ChatReads, float, int]:
    """Offload the history. Return the reads, the GET requests per chat, and the size of the objects."""
    with running_copy(server, "1s", bucket=create_prefix()) as copy:

        def is_idle() -> bool:
            before = count_uploaded_bytes([copy])
            time.sleep(IDLE_S)
            return 0 < before == count_uploaded_bytes([copy])

        wait_for(is_idle, "the uploads")
        local_bytes = measure_local_bytes(copy)
        bucket_bytes = count_uploaded_bytes([copy])
        gets = count_requests(copy, "get")
        reads = read_chats(copy, chats)
        gets_per_chat = (count_requests(copy, "get") - gets) / len(reads.latencies_ms)
    report(f"cold: {local_bytes / chats:,.0f} local and {bucket_bytes / chats:,.0f} bucket bytes per chat")
    report(f"cold: reading a chat: {reads}, {gets_per_chat:.2f} GET requests")
    return reads, gets_per_chat, bucket_bytes


def measure_throughput(server: Server, backlog_bytes: int, rounds: int, seconds: float) -> float:
    """Return the median throughput of live chats while a backlog is offloaded, relative to that without uploads."""
    rates: dict[str, list[float]] = {"off": [], "1h": []}
    for number in range(rounds):
        for pack_after in sorted(rates, reverse=number % 2 == 0):
            with running_copy(server, pack_after, bucket=create_prefix()) as copy:
                result = run_chats(Endpoint(copy.ports["http"], [pid_of(copy)]), LIVE_CHATS, seconds, warm_up_s=2)
                uploaded_bytes = count_uploaded_bytes([copy])
                work_s = read_metric(copy, "packer_seconds_total")
            if uploaded_bytes >= backlog_bytes:
                raise LoadError("the backlog did not last for a whole round; raise its size or lower --seconds")
            rates[pack_after].append(result["appends_per_s"])
            report(
                f"round {number + 1}, pack-after={pack_after}: {result['appends_per_s']:,.0f} live appends/s, "
                f"p99 {result['p99_ms']:.0f} ms, {work_s:.1f} s of offloading, {uploaded_bytes // KIB:,} KiB uploaded"
            )
    without, during = map(statistics.median, rates.values())
    report(f"median live appends/s: {without:,.0f} without uploads, {during:,.0f} with a backlog")
    return during / without


def read_long_stream(server: Server) -> int:
    """Read the stream ``long`` to its end, and return its size."""
    size = 0
    offset = "-1"
    with connect(server) as connection:
        while True:
            connection.request("GET", f"/v1/stream/long?offset={offset}")
            response = connection.getresponse()
            if response.status != http.HTTPStatus.OK:
                raise LoadError(f"the long read failed with {response.status}: {response.read()!r}")
            while chunk := response.read(MIB):
                size += len(chunk)
            if "stream-up-to-date" in response.headers:
                return size
            offset = response.headers["stream-next-offset"]


def load_long_stream(server: Server, mebibytes: int) -> None:
    """Fill a stopped node with the incompressible stream ``long``, which is then about a day old."""
    rng = Random(0)
    with running(server), connect(server) as connection:
        for method in ("PUT", *["POST"] * (mebibytes * MIB // APPEND_BYTES - 1)):
            connection.request(method, "/v1/stream/long", rng.randbytes(APPEND_BYTES), BINARY)
            if error := connection.getresponse().read():
                raise LoadError(f"an append failed: {error!r}")
    load_history(server, max_chats=1, max_seconds=60)  # This advances the cluster time.
    with running(server):
        wait_for_compactions(server)


def measure_long_read(loaded: Server, seaweedfs: SeaweedFs, mebibytes: int) -> None:
    """Compare a sequential read of the cold stream ``long`` with a download of its objects, one at a time."""
    url = create_prefix()
    with running_copy(loaded, "1s", bucket=url) as server:
        wait_until_offloaded([server], mebibytes * MIB)
        wait_for_compactions(server)
        store = seaweedfs.open(url)
        paths = list(seaweedfs.list_sizes(url))
        plain_rates = []
        cold_rates = []
        gets = count_requests(server, "get")
        for _ in range(LONG_READ_ROUNDS):
            started = time.perf_counter()
            size = sum(len(obstore.get(store, path).bytes()) for path in paths)
            plain_rates.append(size / MIB / (time.perf_counter() - started))
            started = time.perf_counter()
            if read_long_stream(server) != mebibytes * MIB:
                raise LoadError("the long read is incomplete")
            cold_rates.append(mebibytes / (time.perf_counter() - started))
        gets = (count_requests(server, "get") - gets) // LONG_READ_ROUNDS
    cold = statistics.median(cold_rates)
    plain = statistics.median(plain_rates)
    report(f"long cold read: {cold:,.0f} MiB/s with {gets} GET requests, {cold / plain:.0%} of a plain download")
    report(f"plain download: {plain:,.0f} MiB/s with {len(paths)} GET requests")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.bucket", description=__doc__)
    parser.add_argument("--chats", type=int, default=1_000, help="chats in the history (default %(default)s)")
    parser.add_argument("--load-seconds", type=float, default=60, help="time limit for loading (default %(default)s)")
    parser.add_argument("--mebibytes", type=int, default=384, help="size of the long stream (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of live chats; 0 skips them (default 3)")
    parser.add_argument("--seconds", type=float, default=10, help="length of a round (default %(default)s)")
    options = parser.parse_args()
    goals = {}
    with tempfile.TemporaryDirectory(prefix="bucket-") as folder, running_seaweedfs(Path(folder, "s3")) as seaweedfs:
        os.environ.update(seaweedfs.environment())
        server = Server(Path(folder, "history"), pack_after="off")
        chats = load_history(server, options.chats, options.load_seconds)
        report(f"the history has {chats:,} chats of {CHAT_APPENDS:,} appends")
        with running(server):
            wait_for_compactions(server)
        packed = measure_packed(server, chats)
        cold, gets_per_chat, bucket_bytes = measure_cold(server, chats)
        goals[f"a cold chat needs {gets_per_chat:.2f} GET requests (exactly 1)"] = gets_per_chat == 1
        goals["reads return the same bytes"] = packed.checksum == cold.checksum
        long = Server(Path(folder, "long"), pack_after="off")
        load_long_stream(long, options.mebibytes)
        measure_long_read(long, seaweedfs, options.mebibytes)
        # A busy node encodes only a few chats per second, so only the long stream fills objects within a round.
        backlogs = {"chats": (server, bucket_bytes), "large appends": (long, options.mebibytes * MIB)}
        for name, (loaded, backlog_bytes) in backlogs.items() if options.rounds else ():
            report(f"live chats during a backlog of {name}")
            share = measure_throughput(loaded, backlog_bytes, options.rounds, options.seconds)
            goals[f"live chats keep {share:.0%} of their throughput while offloading {name} (at least 85%)"] = (
                share >= 0.85
            )
    for goal, is_met in goals.items():
        print("PASS" if is_met else "FAIL", goal)
    return int(not all(goals.values()))


if __name__ == "__main__":
    sys.exit(main())
