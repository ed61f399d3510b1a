"""python -m benchmarks.scenarios.state: how fast a live database is read, how soon it shows what comes, what its rows
take.

One node with default settings; rows of a ``msgspec.Struct``. A million events are appended, and read by a process of
its own; then rows are written one after the other, and it is measured when a subscriber hears of each. Prints a line of
JSON; exit code 1 when a bound is broken.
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
"""Events a second; the median from the append to the subscriber; what a row takes beyond its value."""
WRITES = 500


class User(msgspec.Struct, frozen=True):
    """A row."""

    id: str
    name: str
    team: str
    seen: int


class Room(StateSchema):
    """What is in the stream."""

    users = Collection("user", User, key="id")


def events(count: int, rows: int) -> Iterator[Message]:
    """Each row is made, and changed as often as all others."""
    for number in range(count):
        key = number % rows
        yield Room.users.upsert(User(f"u{key}", f"somebody {key}", f"team {key % 7}", number))


async def fill(client: Client, count: int, rows: int) -> None:
    """So many events."""
    stream = client.stream("room", content_type="application/json")
    await stream.create()
    async with stream.producer(limits=ProducerLimits(batch_records=1000)) as producer:
        for event in events(count, rows):
            await producer.append(event)


async def read(target: str, rows: int) -> dict[str, float]:
    """What a reader sees who comes later."""
    async with Client(target) as client:
        stream = client.stream("room", content_type="application/json")
        before, begun = resident_mb(), time.perf_counter()
        async with StreamDB(stream, Room) as db:
            found = {"preload_s": time.perf_counter() - begun, "rows": len(db[Room.users])}
            found["row_bytes"] = (resident_mb() - before) * 2**20 / rows
            found["median_ms"] = await sooner(db)
    return found


async def sooner(db: StreamDB) -> float:
    """Milliseconds from an append to who subscribed."""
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
    parser.add_argument("--events", type=int, default=1_000_000, help="how many (default 1000000)")
    parser.add_argument("--rows", type=int, default=200_000, help="of how many rows (default 200000)")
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
        f"{found['median_ms']:.1f} ms until it is shown" if found["median_ms"] >= SOONER_MS else "",
        f"{found['row_bytes']:.0f} bytes a row" if found["row_bytes"] >= ROW_BYTES else "",
    ]
    print("KEPT" if not any(broken) else f"BROKEN: {'; '.join(filter(None, broken))}")
    return int(any(broken))


if __name__ == "__main__":
    sys.exit(main())
