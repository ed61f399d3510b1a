"""The program of the job queue guide on three nodes with authentication, while workers and the leader fail."""

import asyncio
import random
import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack

import pytest

from durable_streams_client import Client, tokens
from tests.support import doc_blocks
from tests.support.cluster_process import kill, running_cluster
from tests.support.server_process import clean_environment

pytestmark = [pytest.mark.nightly(part="e2e"), pytest.mark.loop("asyncio", timeout_s=600)]

KEY = "6b" * 32
JOB_COUNT = 1000
RETENTION_S = 30
LEASE_S = 30
AGENT = 'await asyncio.sleep(payload["seconds"])'
EDITS = {
    "7 * 86_400": str(RETENTION_S),
    AGENT: f'print("start", attempt.path, flush=True); {AGENT}; print("end", attempt.path, flush=True)',
}


async def test_jobs_end_exactly_through_kills_a_pause_and_deployments(tmp_path):
    program = doc_blocks.read_file("docs/guides/job-queues.md", "jobs.py")
    assert len(program.splitlines()) <= 25
    for old, new in EDITS.items():
        assert program.count(old) == 1
        program = program.replace(old, new)
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{KEY}"]\n')
    scopes = dict.fromkeys(["read", "create", "append", "delete", "subscribe"], "jobs/")
    token = tokens.mint(KEY, subject="jobs", **scopes)
    workers = []
    statuses = {}

    def start_worker():
        env = clean_environment() | {"DURABLE_STREAMS_TARGET": target, "DURABLE_STREAMS_TOKEN": token}
        with open(tmp_path / f"{len(workers)}.out", "w") as out, open(tmp_path / f"{len(workers)}.err", "w") as errors:
            workers.append(subprocess.Popen([sys.executable, "-c", program], env=env, stdout=out, stderr=errors))
        stack.enter_context(workers[-1])
        stack.callback(workers[-1].kill)

    def read_events(number):
        return [line.split() for line in (tmp_path / f"{number}.out").read_text().splitlines()]

    async def wait_for_start(number):
        count = len(read_events(number))
        while not any(event[0] == "start" for event in read_events(number)[count:]):  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def replace_workers():
        old = [worker for worker in workers if worker.poll() is None]
        for worker in old:
            start_worker()
            worker.terminate()
        for worker in old:
            assert await asyncio.to_thread(worker.wait) == 0
        await wait_for_start(len(workers) - 1)

    async def inject_faults():
        await wait_for_start(0)
        workers[0].kill()
        start_worker()
        await wait_for_start(1)
        workers[1].send_signal(signal.SIGSTOP)
        await asyncio.sleep(LEASE_S + 10)
        workers[1].send_signal(signal.SIGCONT)
        await replace_workers()
        kill(cluster.pids[await asyncio.to_thread(cluster.leader)])
        await asyncio.sleep(5)
        await replace_workers()

    async def run_job(number):
        name = f"tenant-{number % 6}", f"job-{number}"
        seconds = {1: "typo", 2: 600}.get(number % 50, random.Random(number).uniform(0.5, 3))
        log = (await queue.submit(*name, {"seconds": seconds})).log
        if number < 2:
            await queue.keep(*name)
        if seconds == 600:
            await asyncio.sleep(2)
            await queue.cancel(*name)
        statuses[number] = [update async for update in log.follow_log()][-1].status

    with running_cluster(auth_file=str(auth_file)) as cluster, ExitStack() as stack:
        target = ",".join(cluster.targets)
        for _ in range(3):
            start_worker()
        async with Client(target, token=token) as client, asyncio.TaskGroup() as tasks:
            queue = client.job_queue("jobs", retention_s=RETENTION_S)
            faults = tasks.create_task(inject_faults())
            for number in range(JOB_COUNT):
                tasks.create_task(run_job(number))
                await asyncio.sleep(0.12)  # A burst could delay a viewer until its log has expired.
            assert faults.done(), "the faults must hit running jobs"
        await asyncio.sleep(RETENTION_S + 5)
        async with Client(target, token=tokens.mint(KEY, all="*")) as client:
            remaining = {stream.path async for stream in client.list("jobs/")}
        assert [worker.poll() for worker in workers[-3:]] == [None] * 3

    assert statuses == {n: {1: "failed", 2: "cancelled"}.get(n % 50, "completed") for n in range(JOB_COUNT)}
    failed = "jobs/requests/tenant-1/job-1"
    kept = {"jobs/logs/tenant-0/job-0", "jobs/logs/tenant-1/job-1", failed, f"{failed}.dead-letters/jobs"}
    assert remaining == kept | {"jobs/wakes"}
    events = defaultdict(list)
    for number in range(2, len(workers)):  # The first two were killed and paused.
        for event, path in read_events(number):
            events[int(path.rpartition("-")[2])].append(event)
    repeated = {n: each for n, each in events.items() if statuses[n] == "completed" and each != ["start", "end"]}
    assert not repeated
