"""A shared subscription on two shards, behind a gateway with authentication, while workers and leaders fail."""

import asyncio
import json
import math
import os
import signal
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import pytest

from durable_streams_client import Client, tokens
from tests.e2e.sharding.test_revocation import KEY, Deployment, deployment
from tests.support.cluster_process import kill
from tests.support.server_process import ROOT, Process, clean_environment

__all__ = ["deployment"]

pytestmark = [pytest.mark.nightly(part="sharding"), pytest.mark.loop("asyncio", timeout_s=300)]

LEASE_S = 2
PAUSE_S = 2 * LEASE_S
RESUME_S = 1
"""The time that a paused worker may need to notice the loss of its lease."""


@dataclass
class Attempt:
    path: str
    number: int
    generation: int
    start_s: float
    end_s: float = math.inf
    is_finished: bool = False


class WorkerProcess(Process):
    """A worker, and the monotonic times between which it was paused or dead."""

    def __init__(self, target: str, token: str, log: Path) -> None:
        command = [sys.executable, "-m", "tests.e2e.sharding.queue_worker", target, token]
        super().__init__(command, clean_environment(), ROOT, log)
        self.outages: list[tuple[float, float]] = []

    def kill(self) -> None:
        super().kill()
        self.outages.append((time.monotonic(), math.inf))

    def list_attempts(self) -> list[Attempt]:
        """Return the attempts of a worker that has exited. Each ends where the worker's next outage begins."""
        attempts = []
        running = {}
        for line in self.lines_after("ready"):
            event, time_s, path, number, generation = json.loads(line)
            if event == "start":
                running[path] = Attempt(path, number, generation, time_s)
                attempts.append(running[path])
            else:
                running[path].end_s = time_s
                running[path].is_finished = event == "finish"
        for attempt in attempts:
            attempt.end_s = min(attempt.end_s, *(start_s for start_s, end_s in self.outages if end_s > attempt.start_s))
        return attempts


async def pause(pid: int) -> tuple[float, float]:
    """Stop a process for longer than a lease. Return the times between which it does not count as living."""
    os.kill(pid, signal.SIGSTOP)
    start_s = time.monotonic()
    try:
        await asyncio.sleep(PAUSE_S)
    finally:
        os.kill(pid, signal.SIGCONT)
    return start_s, time.monotonic() + RESUME_S


async def test_no_stream_is_in_two_living_workers_or_lost(deployment: Deployment, tmp_path: Path) -> None:
    cluster = deployment.cluster
    token = tokens.mint(KEY, all="*")
    paths = [cluster.path_on(shard, f"jobs/{tenant}/run") for shard in (0, 1) for tenant in "abcd"]
    counts = dict.fromkeys(paths, 0)
    workers: list[WorkerProcess] = []
    stack = ExitStack()

    async def start_worker() -> None:
        target = (deployment.gateway_target, deployment.gateway.url)[len(workers) % 2]
        worker = WorkerProcess(target, token, tmp_path / f"worker-{len(workers)}.log")
        stack.callback(worker.kill)
        workers.append(worker)
        await asyncio.to_thread(worker.wait_ready)

    async def wait_for_attempt(worker: WorkerProcess) -> None:
        await asyncio.to_thread(worker.wait_line, r'\["start"')

    async def inject_faults() -> None:
        for shard in (0, 1):
            await wait_for_attempt(workers[-1])
            workers[-1].outages.append(await pause(workers[-1].pid))
            await pause(cluster.shard_pids(shard)[await asyncio.to_thread(cluster.leader, shard)])
            await start_worker()
            await wait_for_attempt(workers[-1])
            workers[-1].kill()
            kill(cluster.shard_pids(shard)[await asyncio.to_thread(cluster.leader, shard)])
            await start_worker()
        await wait_for_attempt(workers[-1])

    async def produce(client: Client, path: str, faults: asyncio.Task[None]) -> None:
        stream = client.stream(path)
        await stream.create(content_type="application/json")
        async with stream.producer("jobs") as producer:
            while not faults.done():
                await producer.append(counts[path])
                counts[path] += 1
                await asyncio.sleep(0.4)

    with stack:
        async with Client(deployment.gateway_target, token=token, timeout_s=60) as client:
            subscription = client.subscription("jobs")
            await subscription.create("jobs/*/*", shared=True, lease_s=LEASE_S)
            await start_worker()
            await start_worker()
            async with asyncio.TaskGroup() as tasks:
                faults = tasks.create_task(inject_faults())
                for path in paths:
                    tasks.create_task(produce(client, path, faults))
            # The backlog is truncated while a shard has not reported its streams.
            while (info := await subscription.read()).pending or info.backlog.truncated:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        assert sum(worker.running for worker in workers) == len(workers) - 2, "only the killed workers have exited"

    by_path = defaultdict(list)
    for worker in workers:
        for attempt in worker.list_attempts():
            by_path[attempt.path].append(attempt)
    for path, count in counts.items():
        attempts = sorted(by_path[path], key=lambda attempt: attempt.start_s)
        finished = dict.fromkeys(attempt.number for attempt in attempts if attempt.is_finished)
        assert list(finished) == list(range(count)), path
        living = [attempt for attempt in attempts if attempt.start_s < attempt.end_s]
        for earlier, later in pairwise(living):
            assert earlier.end_s <= later.start_s
            assert earlier.generation <= later.generation
