"""Measure a StreamDB's preload rate, update latency and memory per row.

The benchmark uses one node with default settings and msgspec.Struct rows. It appends a million events, which a separate
process loads. That process then writes rows sequentially and measures the time until a subscriber is notified. The
result is a line of JSON. The exit code is 1 if a limit is exceeded.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections.abc import Iterator, Sequence

import msgspec

from durable_streams_client import Client, ProducerConfig
from durable_streams_client.state import Collection, Message, RowChange, StateSchema, StreamDB
from tests.support.server_process import LOOPBACK, resident_mb, running_server

MIN_EVENTS_PER_S = 150_000
MAX_LATENCY_MS = 5.0
MAX_ROW_BYTES = 1_000
"""Limits: the preload rate, the median latency from append to subscriber, and the memory per row."""
WRITES = 500


class User(msgspec.Struct, frozen=True):
    id: str
    name: str
    team: str
    seen: int


class ChatSchema(StateSchema):
    users = Collection("user", User, key="id")


def events(count: int, rows: int) -> Iterator[Message]:
    """Yield upserts that cycle through all rows evenly."""
    for index in range(count):
        key = index % rows
        yield ChatSchema.users.upsert(User(f"u{key}", f"username {key}", f"team {key % 7}", index))


async def fill(client: Client, count: int, rows: int) -> None:
    """Create the stream and append ``count`` events."""
    stream = client.stream("room", content_type="application/json")
    await stream.create()
    async with stream.producer(config=ProducerConfig(batch_records=1000)) as producer:
        for event in events(count, rows):
            await producer.append(event)


async def measure_reader(target: str, rows: int) -> dict[str, float]:
    """Load the stream into a new StreamDB, and measure the load time, memory and update latency."""
    async with Client(target) as client:
        stream = client.stream("room", content_type="application/json")
        baseline_mib = resident_mb()
        started = time.perf_counter()
        async with StreamDB(stream, ChatSchema) as db:
            results = {"preload_s": time.perf_counter() - started, "rows": len(db[ChatSchema.users])}
            results["row_bytes"] = (resident_mb() - baseline_mib) * 2**20 / rows
            results["median_ms"] = await measure_update_latency_ms(db)
    return results


async def measure_update_latency_ms(db: StreamDB) -> float:
    """Return the median time from the start of an append to the subscriber's callback, in milliseconds."""
    notified_at: asyncio.Queue[float] = asyncio.Queue()

    def on_change(_: Sequence[RowChange[User]]) -> None:
        notified_at.put_nowait(time.perf_counter())

    latencies_ms = []
    with db[ChatSchema.users].subscribe(on_change):
        for index in range(WRITES):
            event = ChatSchema.users.upsert(User("one", "more", "-", index))
            started = time.perf_counter()
            await db.stream.append(event)
            latencies_ms.append((await notified_at.get() - started) * 1000)
    return statistics.median(latencies_ms)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.state", description=__doc__)
    parser.add_argument("--events", type=int, default=1_000_000, help="number of events (default 1000000)")
    parser.add_argument("--rows", type=int, default=200_000, help="number of distinct rows (default 200000)")
    parser.add_argument("--read", metavar="TARGET", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.read:
        print(json.dumps(asyncio.run(measure_reader(options.read, options.rows))))
        return 0

    async def run(target: str) -> dict[str, float]:
        async with Client(target) as client:
            await fill(client, options.events, options.rows)
        reader_command = [
            sys.executable,
            "-m",
            "benchmarks.scenarios.state",
            "--rows",
            str(options.rows),
            "--read",
            target,
        ]
        process = await asyncio.create_subprocess_exec(*reader_command, stdout=asyncio.subprocess.PIPE)
        output, _ = await process.communicate()
        results: dict[str, float] = json.loads(output)
        return results

    with running_server() as server:
        results = asyncio.run(run(f"{LOOPBACK}:{server.ports['grpc']}"))
    results["events_per_s"] = options.events / results["preload_s"]
    print(json.dumps({name: round(value, 1) for name, value in results.items()}))
    failures = [
        f"{results['events_per_s']:.0f} events/s" if results["events_per_s"] < MIN_EVENTS_PER_S else "",
        f"update latency is {results['median_ms']:.1f} ms" if results["median_ms"] >= MAX_LATENCY_MS else "",
        f"{results['row_bytes']:.0f} bytes per row" if results["row_bytes"] >= MAX_ROW_BYTES else "",
    ]
    print("PASS" if not any(failures) else f"FAIL: {'; '.join(filter(None, failures))}")
    return int(any(failures))


if __name__ == "__main__":
    sys.exit(main())
