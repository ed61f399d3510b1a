"""A load generator that keeps a fixed number of records in flight on an SDK producer."""

import asyncio
import time

from benchmarks.loadgen.workloads import SIZE
from durable_streams_client import Producer

RECORD = b"x" * SIZE


async def produce(producer: Producer, window: int, seconds: float) -> float:
    """Produce with ``window`` records in flight, then flush. Return the acknowledged records per second."""
    under_way = stored = 0
    room = asyncio.Event()

    def acknowledged(_: object) -> None:
        nonlocal under_way, stored
        under_way -= 1
        stored += 1
        room.set()

    begun = time.perf_counter()
    while time.perf_counter() - begun < seconds:
        while under_way < window:
            (await producer.append(RECORD)).add_done_callback(acknowledged)
            under_way += 1
        room.clear()
        await room.wait()
    await producer.flush()
    return stored / (time.perf_counter() - begun)
