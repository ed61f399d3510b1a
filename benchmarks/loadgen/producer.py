"""A load generator that keeps a fixed number of records in flight on an SDK producer."""

import asyncio
import time

from benchmarks.loadgen.workloads import RECORD_BYTES
from durable_streams_client import Producer

RECORD = b"x" * RECORD_BYTES


async def produce(producer: Producer, window: int, seconds: float) -> float:
    """Produce with ``window`` records in flight, then flush. Return the acknowledged records per second."""
    in_flight = acked = 0
    has_capacity = asyncio.Event()

    def on_ack(_: object) -> None:
        nonlocal in_flight, acked
        in_flight -= 1
        acked += 1
        has_capacity.set()

    started = time.perf_counter()
    while time.perf_counter() - started < seconds:
        while in_flight < window:
            (await producer.append(RECORD)).add_done_callback(on_ack)
            in_flight += 1
        has_capacity.clear()
        await has_capacity.wait()
    await producer.flush()
    return acked / (time.perf_counter() - started)
