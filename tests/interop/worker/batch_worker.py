"""A worker that prints each batch as JSON. Usage: batch_worker.py TARGET SUBSCRIPTION OPTIONS

``Options`` in test_batches.py describes the options. The messages ``raise`` and ``kill`` fail their batch.
"""

import asyncio
import itertools
import json
import logging
import os
import signal
import sys

from durable_streams_client import Client, RetryPolicy


async def main(target, subscription, options):
    calls = itertools.count()

    def handle(work):
        page = work.after(options["committed"]) if options["committed"] else work.page
        messages = page.json() if page.is_json else [body.decode() for body in page.bodies]
        kills = options["is_killing"] and "kill" in messages
        is_failing = next(calls) < options["failing_calls"] or "raise" in messages or kills
        report = {"messages": messages, "position": work.position, "attempt": work.attempt, "failed": is_failing}
        print(json.dumps(report), flush=True)
        if kills:
            os.kill(os.getpid(), signal.SIGKILL)
        if is_failing:
            raise ValueError("bad batch")

    retry = RetryPolicy(max_attempts=options["max_attempts"], delay_s=0.01)
    async with Client(target) as client:
        worker = client.subscription(subscription).worker(retry=retry, batch_size=options["batch_size"])
        async with worker:
            await worker.run(handle, concurrency=options["concurrency"])


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
