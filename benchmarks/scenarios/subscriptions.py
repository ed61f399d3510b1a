"""Measure the cost of many subscriptions and the latency of wakes.

The benchmark creates streams and subscriptions, each with its own pattern, on a node with default settings. It times
appends to an unrelated stream before and after. It then measures how quickly sequential appends wake a local webhook
and a worker. The result is a line of JSON. The exit code is 1 if a limit is exceeded.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterable

from durable_streams_client import Client
from tests.support.fake_webhook import hooks
from tests.support.server_process import LOOPBACK, Server, running_server

WOKEN_MS, SLOWER = 10.0, 1.2
"""Limits: the median time from an acknowledged append to its wake, and the slowdown of unrelated appends."""
APPENDS = 500
AT_A_TIME = 64
APART_S = 0.01


async def all_of(work: Iterable[Callable[[], Awaitable[object]]]) -> float:
    """Run all operations with bounded concurrency and return the elapsed seconds."""
    begun, left = time.perf_counter(), iter(work)

    async def some() -> None:
        for each in left:
            await each()

    await asyncio.gather(*(some() for _ in range(AT_A_TIME)))
    return time.perf_counter() - begun


async def appends_ms(client: Client) -> float:
    """Return the median latency of appends to a stream without subscriptions, in milliseconds."""
    stream, took = client.stream("other", content_type="text/plain"), list[float]()
    await stream.create()
    for _ in range(APPENDS):
        begun = time.perf_counter()
        await stream.append("x")
        took.append((time.perf_counter() - begun) * 1000)
        await asyncio.sleep(APART_S)
    return statistics.median(took)


async def webhook_ms(client: Client) -> list[float]:
    """Return the times from each acknowledged append to its webhook delivery, in milliseconds."""
    took = list[float]()
    async with hooks() as there:
        await client.subscription("pushed").create("pushed/*", webhook=there.url)
        stream = client.stream("pushed/1", content_type="application/json")
        await stream.create()
        for number in range(1, APPENDS + 1):
            await stream.append(number)
            begun = time.perf_counter()
            await there.until(number)
            took.append((time.perf_counter() - begun) * 1000)
            await asyncio.sleep(5 * APART_S)  # Let the wake complete before the next append.
    return took


async def worker_ms(client: Client) -> tuple[list[float], list[float]]:
    """Return the times from each acknowledged append to its wake event and to the worker's receipt, in milliseconds."""
    took, heard = list[float](), list[float]()
    await client.subscription("pulled").create("pulled/*")
    stream = client.stream("pulled/1", content_type="application/json")
    await stream.create()
    async with client.subscription("pulled").worker() as worker, client.stream("wakes/pulled").follow() as wakes:
        coming, told = asyncio.ensure_future(anext(worker)), asyncio.ensure_future(anext(wakes))
        for number in range(APPENDS):
            await asyncio.sleep(5 * APART_S)
            await stream.append(number)
            begun = time.perf_counter()
            await told
            heard.append((time.perf_counter() - begun) * 1000)
            told = asyncio.ensure_future(anext(wakes))
            work = await coming
            took.append((time.perf_counter() - begun) * 1000)
            assert work.json() == [number]
            coming = asyncio.ensure_future(anext(worker))
        coming.cancel()
        told.cancel()
        await asyncio.wait({coming, told})
    return heard, took


async def fill(server: Server, subscriptions: int, each: int) -> dict[str, float]:
    async with Client(f"{LOOPBACK}:{server.ports['grpc']}", timeout_s=300) as client:
        paths = [f"many/{number}/{stream}" for number in range(subscriptions) for stream in range(each)]
        before_ms = await appends_ms(client)
        create = [client.stream(path, content_type="application/json").create for path in paths]
        found = {"streams_s": await all_of(create), "before_mb": server.resident_mb()}
        found["subscriptions_s"] = await all_of(
            [
                lambda number=number: client.subscription(f"s{number}").create(f"many/{number}/*", wake_stream="wakes")  # type: ignore[misc]
                for number in range(subscriptions)
            ]
        )
        found |= {
            "after_mb": server.resident_mb(),
            "append_ms": await appends_ms(client),
            "append_before_ms": before_ms,
        }
        return found


async def wake(server: Server) -> dict[str, float]:
    async with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        told, (heard, pulled) = await webhook_ms(client), await worker_ms(client)
    found = {"webhook": told, "event": heard, "worker": pulled}
    return {
        f"{name}_{share}_ms": sorted(took)[int(len(took) * part)]
        for name, took in found.items()
        for share, part in (("p50", 0.5), ("p99", 0.99))
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.subscriptions", description=__doc__)
    parser.add_argument(
        "--subscriptions", type=int, default=9_990, help="number of subscriptions (default %(default)s)"
    )
    parser.add_argument("--streams", type=int, default=10, help="streams per subscription (default %(default)s)")
    options = parser.parse_args()
    with running_server(webhooks_allow="http://127.0.0.1:*") as server:
        found = asyncio.run(fill(server, options.subscriptions, options.streams))
        server.stop()
        begun = time.perf_counter()
        server.start()
        found["restart_s"] = time.perf_counter() - begun
        found |= asyncio.run(wake(server))
    print(json.dumps({name: round(value, 2) for name, value in found.items()}))
    slower = found["append_ms"] / found["append_before_ms"]
    broken = [f"{name} {found[name]:.1f} ms" for name in ("webhook_p50_ms", "event_p50_ms") if found[name] > WOKEN_MS]
    broken += [f"appends take {slower:.2f} times as long"] if slower > SLOWER else []
    for each in broken:
        print(each, file=sys.stderr)
    return int(bool(broken))


if __name__ == "__main__":
    sys.exit(main())
