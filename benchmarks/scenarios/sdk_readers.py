"""Measure the Python SDK's CPU time per operation over HTTP, with 400 concurrent callers and with ten.

The operations are the delivery of a message to a live reader, an append, and a catch-up read. Each concurrency model
runs in a process of its own, which does nothing else. The command fails if an operation costs more than twice as much
with 400 callers.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from importlib import import_module

MODELS = ("asyncio", "threads", "gevent")
OPERATIONS = ("live", "append", "read")
FEW = 10
MANY = 400
OPERATIONS_PER_RUN = 2000
MESSAGES = 20
MESSAGE_INTERVAL_S = 0.1
SETTLE_S = 1.0
"""The time for the readers to reach the tail and send their live requests."""
MAX_RATIO = 2.0


async def measure_asyncio(url: str, operation: str, callers: int) -> float:
    """Return the CPU time per operation, in seconds."""
    from durable_streams_client import Client

    async with Client(url) as client:
        streams = [client.stream(uuid.uuid4().hex, content_type="application/json") for _ in range(callers)]
        await asyncio.gather(*(stream.create(body=b"[0]") for stream in streams))
        has_started = asyncio.Semaphore(0)

        async def call(index: int) -> None:
            if operation == "live":
                async for number in streams[0].consume().iter_json():
                    if number == 0:
                        has_started.release()
                return
            for _ in range(OPERATIONS_PER_RUN // callers):
                await (streams[index].append(1) if operation == "append" else streams[index].read())

        started_s = time.process_time()
        tasks = [asyncio.create_task(call(index)) for index in range(callers)]
        if operation == "live":
            for _ in range(callers):
                await has_started.acquire()
            await asyncio.sleep(SETTLE_S)
            started_s = time.process_time()
            await asyncio.to_thread(publish, url, streams[0].path)
        await asyncio.gather(*tasks)
        return (time.process_time() - started_s) / count_operations(operation, callers)


def measure_blocking(url: str, operation: str, callers: int) -> float:
    """Return the CPU time per operation, in seconds. Under gevent, the threads are greenlets."""
    from durable_streams_client.sync import Client

    with Client(url) as client:
        streams = [client.stream(uuid.uuid4().hex, content_type="application/json") for _ in range(callers)]
        join(start(lambda index: streams[index].create(body=b"[0]"), callers))
        has_started = threading.Semaphore(0)

        def call(index: int) -> None:
            if operation == "live":
                for number in streams[0].consume().iter_json():
                    if number == 0:
                        has_started.release()
                return
            for _ in range(OPERATIONS_PER_RUN // callers):
                if operation == "append":
                    streams[index].append(1)
                else:
                    streams[index].read()

        started_s = time.process_time()
        threads = start(call, callers)
        if operation == "live":
            for _ in range(callers):
                has_started.acquire()
            time.sleep(SETTLE_S)
            started_s = time.process_time()
            publish(url, streams[0].path)
        join(threads)
        return (time.process_time() - started_s) / count_operations(operation, callers)


def start(function: Callable[[int], object], count: int) -> list[threading.Thread]:
    threads = [threading.Thread(target=function, args=[index]) for index in range(count)]
    for thread in threads:
        thread.start()
    return threads


def join(threads: list[threading.Thread]) -> None:
    for thread in threads:
        thread.join()


def count_operations(operation: str, callers: int) -> int:
    return callers * MESSAGES if operation == "live" else OPERATIONS_PER_RUN


def publish(url: str, path: str) -> None:
    """Append the messages and close the stream. Another process does that, so that its CPU time is not counted."""
    subprocess.run([sys.executable, "-m", __spec__.name, "--url", url, "--publish", path], check=True)


def append_messages(url: str, path: str) -> None:
    from durable_streams_client.sync import Client

    with Client(url) as client:
        stream = client.stream(path, content_type="application/json")
        for number in range(1, MESSAGES + 1):
            time.sleep(MESSAGE_INTERVAL_S)
            stream.append(number, close=number == MESSAGES)


def measure_model(url: str, model: str) -> dict[str, list[float]]:
    """Return the CPU times of each operation with few callers and with many."""
    if model == "gevent":
        import_module("gevent.monkey").patch_all()

    def measure(operation: str, callers: int) -> float:
        if model == "asyncio":
            return asyncio.run(measure_asyncio(url, operation, callers))
        return measure_blocking(url, operation, callers)

    return {operation: [measure(operation, FEW), measure(operation, MANY)] for operation in OPERATIONS}


def compare(models: list[str]) -> bool:
    """Print the table, and return whether every ratio is acceptable."""
    from durable_streams_client.testing import running_node

    ratios: list[float] = []
    print(f"| Model | Operation | CPU time with {FEW} | With {MANY} | Ratio |\n|---|---|---|---|---|")
    with running_node() as node:
        for model in models:
            output = subprocess.check_output(
                [sys.executable, "-m", __spec__.name, "--url", node.url, "--models", model]
            )
            for operation, (few_s, many_s) in json.loads(output).items():
                ratios.append(many_s / few_s)
                print(f"| {model} | {operation} | {few_s * 1e6:.0f} µs | {many_s * 1e6:.0f} µs | {ratios[-1]:.2f} |")
    return max(ratios) <= MAX_RATIO


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--url", help=argparse.SUPPRESS)
    parser.add_argument("--publish", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.publish:
        append_messages(options.url, options.publish)
    elif options.url:
        print(json.dumps(measure_model(options.url, options.models[0])))
    elif not compare(options.models):
        sys.exit(f"an operation costs more than {MAX_RATIO:g} times as much with {MANY} callers")


if __name__ == "__main__":
    main()
