"""A load generator that keeps a fixed number of records in flight on one SDK producer."""

import asyncio
import time
from collections.abc import Sequence

from benchmarks.loadgen.workloads import RECORD_BYTES
from benchmarks.suite.cases import Measurement
from durable_streams_client import Client

RECORD = b"x" * RECORD_BYTES


def run_producer(targets: Sequence[str], window: int, seconds: float) -> Measurement:
    """Produce with ``window`` records in flight, then flush. Measure the acknowledged records per second."""
    return {"rate": asyncio.run(_produce(targets, window, seconds))}


async def _produce(targets: Sequence[str], window: int, seconds: float) -> float:
    in_flight = acked = 0
    has_capacity = asyncio.Event()

    def on_ack(_: object) -> None:
        nonlocal in_flight, acked
        in_flight -= 1
        acked += 1
        has_capacity.set()

    async with Client(targets) as client:
        stream = client.stream("bench/producer")
        await stream.create(content_type="text/plain")
        started = time.perf_counter()
        async with stream.producer() as producer:
            while time.perf_counter() - started < seconds:
                while in_flight < window:
                    (await producer.append(RECORD)).add_done_callback(on_ack)
                    in_flight += 1
                has_capacity.clear()
                await has_capacity.wait()
        return acked / (time.perf_counter() - started)
