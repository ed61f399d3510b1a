"""A worker of the subscription ``jobs`` that prints the start and the end of each attempt. Arguments: TARGET TOKEN."""

import asyncio
import json
import sys
import time

from durable_streams_client import Client, RetryPolicy, WorkItem

JOB_S = 0.2


def report(event: str, work: WorkItem) -> None:
    print(json.dumps([event, time.monotonic(), work.path, work.json()[0], work.generation]), flush=True)


async def handle(work: WorkItem) -> None:
    report("start", work)
    try:
        await asyncio.sleep(JOB_S)
    except asyncio.CancelledError:
        report("cancel", work)
        raise
    report("finish", work)


async def main(target: str, token: str) -> None:
    retry = RetryPolicy(max_attempts=100)  # The kills must not turn a message into a dead letter.
    async with Client(target, token=token) as client, client.subscription("jobs").worker(retry=retry) as worker:
        print("ready ", flush=True)
        await worker.run(handle, concurrency=3)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
