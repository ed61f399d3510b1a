"""A pool that prints its events as JSON, and whose runs last until a command arrives on standard input.

Usage: pool_worker.py TARGETS WAKE_STREAM OPTIONS

``Options`` in pools.py describes the options. The commands are ``finish PATH``, ``cancel PATH`` and ``stop``.
"""

import asyncio
import contextlib
import json
import logging
import sys

from durable_streams_client import Client, RetryPolicy
from durable_streams_client.subscriptions import handlers


def report(event, work=None):
    fields = {"path": work.path, "attempt": work.attempt, "generation": work.generation} if work else {}
    print(json.dumps({"event": event, **fields}), flush=True)


class WarningReporter(logging.Handler):
    def emit(self, record):
        report(f"warning: {record.getMessage()}")


class Handlers:
    def __init__(self, timeout_s):
        self._timeout_s = timeout_s
        self.runs = {}

    def _start(self, work):
        self.runs[work.path] = asyncio.get_running_loop().create_future()
        report("start", work)
        return self.runs[work.path]

    async def cooperative(self, work):
        run = self._start(work)
        try:
            await asyncio.shield(run)
        except asyncio.CancelledError:
            if not run.cancelled():
                report("end", work)
            raise

    async def stubborn(self, work):
        asyncio.get_running_loop().call_later(self._timeout_s + 0.3, report, "late")
        run = self._start(work)
        while not run.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.shield(run)

    def plain(self, work):
        report("start", work)
        report("end", work)

    async def generator(self, work):
        yield self._start(work)

    def wrapped_generator(self, work):
        return self.generator(work)


async def obey(runs, worker, drain_s):
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            match line.split():
                case ["finish", path]:
                    runs[path].set_result(None)
                case ["cancel", path]:
                    runs[path].cancel()
                case ["stop"]:
                    tasks.create_task(worker.drain(drain_s))
                    asyncio.get_running_loop().call_soon(report, "draining")


async def main(targets, wake_stream, options):
    logging.getLogger().addHandler(WarningReporter())
    handlers.MIN_LATE_WAIT_S = options["min_late_wait_s"]
    kinds = Handlers(options["timeout_s"])
    retry = RetryPolicy(max_attempts=options["max_attempts"], delay_s=0.01, timeout_s=options["timeout_s"])
    async with Client(targets) as client:
        worker = client.worker(wake_stream, retry=retry)
        commands = asyncio.create_task(obey(kinds.runs, worker, options["drain_s"]))
        report("ready")
        try:
            async with worker:
                await worker.run(getattr(kinds, options["handler"]), concurrency=options["concurrency"])
            report("stopped")
        except TypeError:
            report("refused")
        await commands


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1].split(","), sys.argv[2], json.loads(sys.argv[3])))
