"""A process that runs one workload with one client, and prints its message rate and its CPU time per message.

A writer numbers its messages from zero, and marks the last one. A reader therefore detects every message that is lost,
duplicated or reordered, and knows when to stop.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import json
import subprocess
import sys
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import batched

import uvloop

from benchmarks.loadgen.sdk_clients import (
    AsyncioClient,
    BlockingClient,
    JetStreamClient,
    MessageClient,
    RedisClient,
    run_blocking,
)
from benchmarks.loadgen.workloads import RECORD_BYTES, ROOT
from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Measurement

MESSAGE = b"%%0%dd\n" % (RECORD_BYTES - 1)
LAST_MESSAGE = b"%%0%dd." % (RECORD_BYTES - 1)
WARM_UP_SHARE = 0.1
"""The duration of the warm-up, relative to the trial's. It opens the connections and the live reads."""
GRACE_S = 120
"""The time beyond the trial's duration after which the process counts as hung."""
CLIENTS = {
    "sdk-grpc": AsyncioClient.connect,
    "sdk-http": AsyncioClient.connect,
    "sdk-blocking": BlockingClient.connect,
    "jetstream": JetStreamClient.connect,
    "redis-replicated": RedisClient.connect,
}


@dataclasses.dataclass(frozen=True, slots=True)
class Load:
    """The parameters of one trial."""

    workload: str
    prefix: str
    """The namespace of the trial's streams."""
    seconds: float
    writers: int
    window: int
    """The maximum number of messages that a producer has in flight."""
    stored: int
    """The number of messages that ``fill`` stores for ``replay``, or that ``worker`` processes."""
    batch_size: int = 1


def generate_until(deadline: float) -> Iterator[bytes]:
    """Yield messages until ``time.perf_counter`` reaches the deadline, and then the last message."""
    number = 0
    while time.perf_counter() < deadline:
        yield MESSAGE % number
        number += 1
    yield LAST_MESSAGE % number


async def read_in_order(chunks: AsyncIterator[bytes]) -> int:
    """Read through the next message that is marked as the last, and return the number of messages.

    Raises:
        LoadError: A message was lost, duplicated or reordered.
    """
    number = 0
    async for chunk in chunks:
        for start in range(0, len(chunk), RECORD_BYTES):
            message = chunk[start : start + RECORD_BYTES]
            if message != MESSAGE % number:
                if chunk[start:] == LAST_MESSAGE % number:
                    return number + 1
                raise LoadError(f"a reader expected message {number}, but received {message!r}")
            number += 1
    raise LoadError(f"a stream ended before message {number}")


async def _append_each(client: MessageClient, stream: object, messages: Iterable[bytes]) -> int:
    count = 0
    for message in messages:
        await client.append(stream, message)
        count += 1
    return count


async def _produce(client: MessageClient, stream: object, messages: Iterable[bytes], window: int) -> int:
    count = 0
    in_flight: deque[object] = deque()
    async with client.producer(stream) as producer:
        for message in messages:
            in_flight.append(await client.send(producer, message))
            count += 1
            if len(in_flight) == window:
                await client.wait(in_flight.popleft())
        for acknowledgement in in_flight:
            await client.wait(acknowledgement)
    return count


async def _measure(run: Awaitable[int]) -> Measurement:
    """Time a run that returns its number of messages. The CPU time includes all threads of this process."""
    started_s = time.perf_counter()
    started_cpu_s = time.process_time()
    count = await run
    return {
        "rate": count / (time.perf_counter() - started_s),
        "client_us": (time.process_time() - started_cpu_s) / count * 1e6,
    }


async def _measure_warm(run_for: Callable[[float], Awaitable[int]], seconds: float) -> Measurement:
    await run_for(WARM_UP_SHARE * seconds)
    return await _measure(run_for(seconds))


async def _write_concurrently(client: MessageClient, load: Load, *, has_readers: bool) -> Measurement:
    streams = [await client.open(str(index)) for index in range(load.writers)]
    reads = [client.follow(stream) for stream in streams if has_readers]

    async def run_for(seconds: float) -> int:
        deadline = time.perf_counter() + seconds
        writers = [_append_each(client, stream, generate_until(deadline)) for stream in streams]
        counts = await client.run_concurrently([*writers, *map(read_in_order, reads)])
        return sum(counts[: load.writers])

    result = await _measure_warm(run_for, load.seconds)
    for read in reads:
        await read.aclose()
    return result


async def acknowledged(client: MessageClient, load: Load) -> Measurement:
    """Run writers that each wait for every append to their own stream."""
    return await _write_concurrently(client, load, has_readers=False)


async def delivered(client: MessageClient, load: Load) -> Measurement:
    """Run the same writers with a live reader each, until the readers have every message."""
    return await _write_concurrently(client, load, has_readers=True)


async def pipelined(client: MessageClient, load: Load) -> Measurement:
    """Run one producer."""
    stream = await client.open("pipelined")

    async def run_for(seconds: float) -> int:
        return await _produce(client, stream, generate_until(time.perf_counter() + seconds), load.window)

    return await _measure_warm(run_for, load.seconds)


async def fill(client: MessageClient, load: Load) -> Measurement:
    """Store the messages that ``replay`` reads with the same prefix."""
    last = load.stored - 1
    messages = [*(MESSAGE % number for number in range(last)), LAST_MESSAGE % last]
    return await _measure(_produce(client, await client.open("stored"), messages, load.window))


async def replay(client: MessageClient, load: Load) -> Measurement:
    """Read all stored messages, and repeat that until the trial's time has passed."""
    stream = await client.open("stored")

    async def run() -> int:
        deadline = time.perf_counter() + load.seconds
        count = 0
        while time.perf_counter() < deadline:
            async with contextlib.aclosing(client.follow(stream)) as chunks:
                count += await read_in_order(chunks)
        return count

    return await _measure(run())


async def worker(client: MessageClient, load: Load) -> Measurement:
    """Store a backlog in ``writers`` streams, with one append per message, and time the worker that processes it."""
    streams = [await client.open(str(index)) for index in range(load.writers)]
    await client.create_queue(load.batch_size)
    messages = [MESSAGE % number for number in range(max(1, load.stored // load.writers))]
    appends = [(stream, message) for message in messages for stream in streams]
    for window in batched(appends, load.window, strict=False):
        await asyncio.gather(*(client.append(*append) for append in window))
    received: dict[str, list[bytes]] = defaultdict(list)

    async def run() -> int:
        await client.drain_queue(lambda name, message: received[name].append(message), load.writers, load.batch_size)
        return len(appends)

    result = await _measure(run())
    if list(received.values()) != [messages] * load.writers:
        raise LoadError("a worker lost, duplicated or reordered a message")
    return result


WORKLOADS = {workload.__name__: workload for workload in (acknowledged, delivered, pipelined, fill, replay, worker)}


def run_load(system: str, targets: Sequence[str], load: Load) -> Measurement:
    """Run a trial in a new process, whose CPU time is only the client's.

    Raises:
        LoadError: A request failed or hung, or a message was lost, duplicated or reordered.
    """
    command = [sys.executable, "-m", __name__, system, json.dumps(dataclasses.asdict(load)), *targets]
    timeout_s = load.seconds + GRACE_S
    try:
        child = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, timeout=timeout_s, check=True)
    except subprocess.TimeoutExpired:
        raise LoadError(f"the client did not finish within {timeout_s:g} s") from None
    except subprocess.CalledProcessError as error:
        raise LoadError(f"the client exited with code {error.returncode}; its standard error has the cause") from None
    result: Measurement = json.loads(child.stdout)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=CLIENTS)
    parser.add_argument("load", type=json.loads, help="the fields of a Load, as a JSON object")
    parser.add_argument("targets", nargs="+", help="the addresses of the nodes")
    options = parser.parse_args()
    load = Load(**options.load)

    async def run_trial() -> Measurement:
        async with CLIENTS[options.system](options.targets, load.prefix) as client:
            return await WORKLOADS[load.workload](client, load)

    result = run_blocking(run_trial()) if options.system == "sdk-blocking" else uvloop.run(run_trial())
    print(json.dumps(result))


if __name__ == "__main__":
    main()
