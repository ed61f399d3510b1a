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

from durable_streams_client import Client, ProducerLimits
from durable_streams_client.state import Collection, Message, RowChange, StateSchema, StreamDB
from tests.support.server_process import LOOPBACK, resident_mb, running_server

FASTER, SOONER_MS, ROW_BYTES = 150_000, 5.0, 1_000
"""Limits: the preload rate, the median latency from append to subscriber, and the memory per row."""
WRITES = 500


class User(msgspec.Struct, frozen=True):
    id: str
    name: str
    team: str
    seen: int


class Room(StateSchema):
    users = Collection("user", User, key="id")


def events(count: int, rows: int) -> Iterator[Message]:
    """Yield upserts that cycle through all rows evenly."""
    for number in range(count):
        key = number % rows
        yield Room.users.upsert(User(f"u{key}", f"username {key}", f"team {key % 7}", number))


async def fill(client: Client, count: int, rows: int) -> None:
    """Create the stream and append ``count`` events."""
    stream = client.stream("room", content_type="application/json")
    await stream.create()
    async with stream.producer(limits=ProducerLimits(batch_records=1000)) as producer:
        for event in events(count, rows):
            await producer.append(event)


async def read(target: str, rows: int) -> dict[str, float]:
    """Load the stream into a new StreamDB, and measure the load time, memory and update latency."""
    async with Client(target) as client:
        stream = client.stream("room", content_type="application/json")
        before, begun = resident_mb(), time.perf_counter()
        async with StreamDB(stream, Room) as db:
            found = {"preload_s": time.perf_counter() - begun, "rows": len(db[Room.users])}
            found["row_bytes"] = (resident_mb() - before) * 2**20 / rows
            found["median_ms"] = await sooner(db)
    return found


async def sooner(db: StreamDB) -> float:
    """Return the median time from the start of an append to the subscriber's callback, in milliseconds."""
    heard: asyncio.Queue[float] = asyncio.Queue()

    def told(_: Sequence[RowChange[User]]) -> None:
        heard.put_nowait(time.perf_counter())

    taken = []
    with db[Room.users].subscribe(told):
        for number in range(WRITES):
            event = Room.users.upsert(User("one", "more", "-", number))
            begun = time.perf_counter()
            await db.stream.append(event)
            taken.append((await heard.get() - begun) * 1000)
    return statistics.median(taken)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.state", description=__doc__)
    parser.add_argument("--events", type=int, default=1_000_000, help="number of events (default 1000000)")
    parser.add_argument("--rows", type=int, default=200_000, help="number of distinct rows (default 200000)")
    parser.add_argument("--read", metavar="TARGET", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.read:
        print(json.dumps(asyncio.run(read(options.read, options.rows))))
        return 0

    async def play(target: str) -> dict[str, float]:
        async with Client(target) as client:
            await fill(client, options.events, options.rows)
        reader = [sys.executable, "-m", "benchmarks.scenarios.state", "--rows", str(options.rows), "--read", target]
        process = await asyncio.create_subprocess_exec(*reader, stdout=asyncio.subprocess.PIPE)
        said, _ = await process.communicate()
        found: dict[str, float] = json.loads(said)
        return found

    with running_server() as server:
        found = asyncio.run(play(f"{LOOPBACK}:{server.ports['grpc']}"))
    found["events_per_s"] = options.events / found["preload_s"]
    print(json.dumps({name: round(value, 1) for name, value in found.items()}))
    broken = [
        f"{found['events_per_s']:.0f} events/s" if found["events_per_s"] < FASTER else "",
        f"update latency is {found['median_ms']:.1f} ms" if found["median_ms"] >= SOONER_MS else "",
        f"{found['row_bytes']:.0f} bytes per row" if found["row_bytes"] >= ROW_BYTES else "",
    ]
    print("PASS" if not any(broken) else f"FAIL: {'; '.join(filter(None, broken))}")
    return int(any(broken))


if __name__ == "__main__":
    sys.exit(main())
