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
from tests.support.fake_webhook import running_webhook_server
from tests.support.server_process import LOOPBACK, Server, running_server

MAX_WAKE_MS = 10.0
MAX_SLOWDOWN = 1.2
"""Limits: the median time from an acknowledged append to its wake, and the slowdown of unrelated appends."""
APPENDS = 500
CONCURRENCY = 64
PAUSE_S = 0.01


async def run_concurrently(operations: Iterable[Callable[[], Awaitable[object]]]) -> float:
    """Run all operations with bounded concurrency and return the elapsed seconds."""
    started = time.perf_counter()
    remaining = iter(operations)

    async def run_remaining() -> None:
        for operation in remaining:
            await operation()

    await asyncio.gather(*(run_remaining() for _ in range(CONCURRENCY)))
    return time.perf_counter() - started


async def measure_append_ms(client: Client) -> float:
    """Return the median latency of appends to a stream without subscriptions, in milliseconds."""
    stream = client.stream("other", content_type="text/plain")
    latencies_ms = list[float]()
    await stream.create()
    for _ in range(APPENDS):
        started = time.perf_counter()
        await stream.append("x")
        latencies_ms.append((time.perf_counter() - started) * 1000)
        await asyncio.sleep(PAUSE_S)
    return statistics.median(latencies_ms)


async def measure_webhook_ms(client: Client) -> list[float]:
    """Return the times from each acknowledged append to its webhook delivery, in milliseconds."""
    latencies_ms = list[float]()
    async with running_webhook_server() as webhook:
        await client.subscription("pushed").create("pushed/*", webhook=webhook.url)
        stream = client.stream("pushed/1", content_type="application/json")
        await stream.create()
        for number in range(1, APPENDS + 1):
            await stream.append(number)
            started = time.perf_counter()
            await webhook.wait_for_delivery(number)
            latencies_ms.append((time.perf_counter() - started) * 1000)
            await asyncio.sleep(5 * PAUSE_S)  # Let the wake complete before the next append.
    return latencies_ms


async def measure_worker_ms(client: Client) -> tuple[list[float], list[float]]:
    """Return the times from each acknowledged append to its wake event and to the worker's receipt, in milliseconds."""
    latencies_ms = list[float]()
    event_latencies_ms = list[float]()
    await client.subscription("pulled").create("pulled/*")
    stream = client.stream("pulled/1", content_type="application/json")
    await stream.create()
    async with client.subscription("pulled").worker() as worker, client.stream("wakes/pulled").consume() as wakes:
        next_work = asyncio.ensure_future(anext(worker))
        next_wake = asyncio.ensure_future(anext(wakes))
        for number in range(APPENDS):
            await asyncio.sleep(5 * PAUSE_S)
            await stream.append(number)
            started = time.perf_counter()
            await next_wake
            event_latencies_ms.append((time.perf_counter() - started) * 1000)
            next_wake = asyncio.ensure_future(anext(wakes))
            work = await next_work
            latencies_ms.append((time.perf_counter() - started) * 1000)
            assert work.json() == [number]
            next_work = asyncio.ensure_future(anext(worker))
        next_work.cancel()
        next_wake.cancel()
        await asyncio.wait({next_work, next_wake})
    return event_latencies_ms, latencies_ms


async def measure_setup(server: Server, subscriptions: int, streams_each: int) -> dict[str, float]:
    async with Client(f"{LOOPBACK}:{server.ports['grpc']}", timeout_s=300) as client:
        paths = [f"many/{number}/{stream}" for number in range(subscriptions) for stream in range(streams_each)]
        before_ms = await measure_append_ms(client)
        create = [client.stream(path, content_type="application/json").create for path in paths]
        results = {"streams_s": await run_concurrently(create), "before_mb": server.resident_mb()}
        results["subscriptions_s"] = await run_concurrently(
            [
                lambda number=number: client.subscription(f"s{number}").create(f"many/{number}/*", wake_stream="wakes")  # type: ignore[misc]
                for number in range(subscriptions)
            ]
        )
        results |= {
            "after_mb": server.resident_mb(),
            "append_ms": await measure_append_ms(client),
            "append_before_ms": before_ms,
        }
        return results


async def measure_wakes(server: Server) -> dict[str, float]:
    async with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        webhook_latencies_ms = await measure_webhook_ms(client)
        (event_latencies_ms, worker_latencies_ms) = await measure_worker_ms(client)
    results = {"webhook": webhook_latencies_ms, "event": event_latencies_ms, "worker": worker_latencies_ms}
    return {
        f"{name}_{label}_ms": sorted(latencies_ms)[int(len(latencies_ms) * quantile)]
        for name, latencies_ms in results.items()
        for label, quantile in (("p50", 0.5), ("p99", 0.99))
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scenarios.subscriptions", description=__doc__)
    parser.add_argument(
        "--subscriptions", type=int, default=9_990, help="number of subscriptions (default %(default)s)"
    )
    parser.add_argument("--streams", type=int, default=10, help="streams per subscription (default %(default)s)")
    options = parser.parse_args()
    with running_server(webhooks_allow="http://127.0.0.1:*") as server:
        results = asyncio.run(measure_setup(server, options.subscriptions, options.streams))
        server.stop()
        started = time.perf_counter()
        server.start()
        results["restart_s"] = time.perf_counter() - started
        results |= asyncio.run(measure_wakes(server))
    print(json.dumps({name: round(value, 2) for name, value in results.items()}))
    slowdown = results["append_ms"] / results["append_before_ms"]
    failures = [
        f"{name} {results[name]:.1f} ms" for name in ("webhook_p50_ms", "event_p50_ms") if results[name] > MAX_WAKE_MS
    ]
    failures += [f"appends take {slowdown:.2f} times as long"] if slowdown > MAX_SLOWDOWN else []
    for failure in failures:
        print(failure, file=sys.stderr)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
