"""A pool that prints the start of each run, and ends the run when its path arrives on standard input.

Usage: pool_worker.py TARGETS WAKE_STREAM CONCURRENCY MAX_ATTEMPTS
"""

import asyncio
import sys

from durable_streams_client import Client, RetryPolicy, WorkItem


async def main(targets: str, wake_stream: str, concurrency: str, max_attempts: str) -> None:
    finished: dict[str, asyncio.Event] = {}

    async def handle(work: WorkItem) -> None:
        finished[work.path] = asyncio.Event()
        print("start", work.path, work.attempt, flush=True)
        try:
            await finished[work.path].wait()
        except asyncio.CancelledError:
            print("cancel", work.path, work.attempt, flush=True)
            raise

    async def read_commands() -> None:
        while line := await asyncio.to_thread(sys.stdin.readline):
            finished[line.strip()].set()

    retry = RetryPolicy(max_attempts=int(max_attempts))
    async with Client(targets.split(",")) as client, client.worker(wake_stream, retry=retry) as worker:
        await asyncio.gather(read_commands(), worker.run(handle, concurrency=int(concurrency)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
