"""The SQLite handler of the subscriptions guide on three nodes, while a worker and the leader are killed."""

import asyncio
import contextlib
import json
import sqlite3
import subprocess
import sys

import pytest

from durable_streams_client import Client
from tests.support import doc_blocks
from tests.support.cluster_process import kill, running_cluster
from tests.support.server_process import clean_environment

pytestmark = [pytest.mark.nightly(part="interop"), pytest.mark.loop("asyncio", timeout_s=900)]

STREAM_COUNT = 40
EVENTS_PER_STREAM = 25_000
APPEND_SIZE = 50
MAIN = """
import asyncio, sys
from durable_streams_client import Client

async def main():
    async with Client(sys.argv[1]) as client, client.subscription("events").worker(batch_size=1000) as worker:
        await worker.run(store)

asyncio.run(main())
"""


def read_handler():
    """Return the guide's code up to the end of its handler."""
    steps = doc_blocks.read_steps("docs/guides/subscriptions.md")
    (code,) = [step.code for step in steps if "import sqlite3" in step.code]
    return code[: code.index("events = client")]


async def fill(client, number):
    stream = client.stream(f"events/{number}", content_type="application/json")
    await stream.create()
    for start in range(0, EVENTS_PER_STREAM, APPEND_SIZE):
        await stream.append(json.dumps([{"total": start + index} for index in range(APPEND_SIZE)]).encode())


async def test_million_events_are_stored_exactly_once(tmp_path):
    subprocess.run([sys.executable, "-c", read_handler()], cwd=tmp_path, check=True)  # noqa: ASYNC221
    with running_cluster() as cluster, contextlib.ExitStack() as stack:
        database = stack.enter_context(contextlib.closing(sqlite3.connect(tmp_path / "events.db", timeout=60)))
        database.execute("PRAGMA journal_mode = WAL")
        workers = []

        def start_worker():
            command = [sys.executable, "-c", read_handler() + MAIN, ",".join(cluster.targets)]
            workers.append(stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=clean_environment())))
            stack.callback(workers[-1].kill)

        async def wait_for_rows(count):
            while (database.execute("SELECT max(rowid) FROM events").fetchone()[0] or 0) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

        async with Client(cluster.targets, timeout_s=60) as client:
            subscription = client.subscription("events")
            await subscription.create("events/*", shared=True, lease_s=10)
            await asyncio.gather(*(fill(client, number) for number in range(STREAM_COUNT)))
            for _ in range(3):
                start_worker()
            await wait_for_rows(200_000)
            workers[0].kill()
            start_worker()
            await wait_for_rows(500_000)
            kill(cluster.pids[await asyncio.to_thread(cluster.leader)])
            while (await subscription.read()).pending:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        assert [worker.poll() for worker in workers[1:]] == [None] * 3
        totals = {f"events/{number}": [] for number in range(STREAM_COUNT)}
        for path, total in database.execute("SELECT path, total FROM events ORDER BY rowid"):
            totals[path].append(total)
    assert [path for path, each in totals.items() if each != list(range(EVENTS_PER_STREAM))] == []
