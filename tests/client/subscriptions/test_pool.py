"""The allocation of slots by ``Worker.run``, with a real node in virtual time."""

import asyncio
import contextlib
import json
import random
import zlib
from collections import Counter
from itertools import groupby
from typing import NamedTuple

import pytest

from durable_streams_client import Client, OverloadedError, RetryPolicy, UnavailableError
from durable_streams_client.subscriptions.attempts import WORKER_LOST
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import START, Checkpoint, StreamAck
from durable_streams_cluster.features.subscriptions.wiring import FEATURE
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual", timeout_s=10_000)

JSON = "application/json"


class Start(NamedTuple):
    path: str
    at_s: float
    worker: int
    attempt: int
    others: set[str]
    """The runs of the same worker that were in progress."""


class Pool:
    """Workers whose handler sleeps for the number of seconds in the message."""

    def __init__(self, app, client):
        self._app = app
        self.client = client
        self.clients = []
        self.tasks = []
        self.running = {}
        self.starts = []
        self.ended = set()
        self._changed = asyncio.Event()

    async def subscribe(self, *tenants, lease_s=30):
        for tenant in tenants:
            await self.client.subscription(tenant).create(f"{tenant}/*", wake_stream="wakes", lease_s=lease_s)

    async def submit(self, tenant, *durations_s, name=""):
        for number, duration_s in enumerate(durations_s):
            await self.client.stream(f"{tenant}/{name}{number}").create(content_type=JSON, body=duration_s)

    def add_worker(self, concurrency, retry=None):
        number = len(self.tasks)
        self.clients.append(Client(self._app))

        async def handle(work):
            assert work.path not in self.running
            others = {path for path, worker in self.running.items() if worker == number}
            self.starts.append(Start(work.path, loop_time(), number, work.attempt, others))
            self.running[work.path] = number
            self._changed.set()
            try:
                await asyncio.sleep(work.json()[0])
                self.ended.add(work.path)
            finally:
                del self.running[work.path]
                self._changed.set()

        async def run():
            async with self.clients[number] as client, client.worker("wakes", retry=retry) as worker:
                await worker.run(handle, concurrency=concurrency)

        self.tasks.append(asyncio.create_task(run()))

    async def wait_until(self, condition):
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def wait_for_start(self, path):
        await self.wait_until(lambda: any(start.path == path for start in self.starts))
        return next(start for start in self.starts if start.path == path)

    async def lose_worker(self, tenant, paths, *, failures=0, error=""):
        """Leave attempts on the first messages of streams running, as a killed worker does."""
        transport = self.client.session.transport.subscriptions
        grant = await transport.claim(tenant, "killed", "", 30)
        for path in paths:
            page = await self.client.stream(path).read(limit=1)
            checksum = zlib.crc32(page.next_offset.encode() + page.data) >> 1
            checkpoint = Checkpoint(checksum, failures=failures, running=True, error=error)
            await transport.ack(grant.lease, [StreamAck(path, START, checkpoint)], 30, done=False)


@contextlib.asynccontextmanager
async def running_pool():
    world = await start_node(features=[FEATURE])
    background = [asyncio.create_task(task()) for task in world.services.features.tasks.values()]
    async with Client(world.app) as client:
        pool = Pool(world.app, client)
        yield pool
        assert not any(task.done() for task in pool.tasks)
        for tasks in (pool.tasks, background):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


async def test_long_run_of_one_tenant_leaves_other_slots_to_others():
    async with running_pool() as pool:
        await pool.subscribe("a", "b")
        pool.add_worker(10)
        await pool.submit("a", 500)
        await pool.wait_for_start("a/0")
        await pool.submit("b", 1)
        assert (await pool.wait_for_start("b/0")).others == {"a/0"}
        await asyncio.sleep(10)
        await pool.submit("a", 1, name="later")
        submitted_s = loop_time()
        assert (await pool.wait_for_start("a/later0")).at_s - submitted_s <= 2


async def test_freed_slot_goes_to_subscription_that_was_served_longest_ago():
    async with running_pool() as pool:
        await pool.subscribe("a", "b")
        await pool.submit("a", *[5] * 20)
        pool.add_worker(2)
        await pool.wait_until(lambda: len(pool.running) == 2)
        await pool.submit("b", 1)
        await pool.wait_for_start("b/0")
        assert len(pool.starts) <= 4
        assert all(len(start.others) < 2 for start in pool.starts)


async def test_claim_with_nothing_running_is_released():
    async with running_pool() as pool:
        await pool.subscribe("a", "b")
        await pool.submit("a", 5, 5)
        pool.add_worker(1)
        await pool.wait_for_start("a/0")
        await pool.submit("b", 500)
        await pool.wait_for_start("b/0")
        pool.add_worker(1)
        start = await pool.wait_for_start("a/1")
        assert (start.worker, set(pool.running)) == (1, {"a/1", "b/0"})


async def test_worker_gives_up_all_backlogs_but_one():
    async with running_pool() as pool:
        await pool.subscribe("a", "b", "c")
        durations = random.Random(1)
        for tenant in "abc":
            await pool.submit(tenant, *(durations.uniform(5, 10) for _ in range(30)))
        pool.add_worker(6)
        await asyncio.sleep(12)
        pool.add_worker(6)
        pool.add_worker(6)
        await asyncio.sleep(23)
        assert Counter(pool.running.values()) == {0: 6, 1: 6, 2: 6}


async def test_backlogs_of_only_worker_take_turns():
    async with running_pool() as pool:
        await pool.subscribe("a", "b")
        durations = random.Random(1)
        for tenant in "ab":
            await pool.submit(tenant, *(durations.uniform(1, 2) for _ in range(40)))
        pool.add_worker(4)
        await pool.wait_until(lambda: len(pool.starts) >= 40)
        assert 14 <= sum(start.path.startswith("a/") for start in pool.starts) <= 26


async def test_long_run_does_not_stall_rest_of_its_backlog():
    async with running_pool() as pool:
        await pool.subscribe("a", "b")
        await pool.submit("a", 500, name="long")
        await pool.submit("a", *[1] * 20)
        pool.add_worker(3)
        await pool.wait_for_start("a/long0")
        await pool.submit("b", *[1] * 60)
        await pool.wait_for_start("a/19")
        assert sum(path.startswith("b/") for path in pool.ended) < 40


async def test_claim_of_long_run_is_repeated_every_two_seconds(monkeypatch):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 500)
        pool.add_worker(10)
        await asyncio.sleep(10)
        transport = pool.clients[0].session.transport.subscriptions
        claim = transport.claim
        claims = []
        monkeypatch.setattr(transport, "claim", lambda *arguments: claims.append(1) or claim(*arguments))
        await asyncio.sleep(20)
        assert 9 <= len(claims) <= 10


@pytest.mark.parametrize(("duration_s", "turn_length"), [(0, 16), (0.15, 2)])
async def test_slow_server_does_not_shorten_turns(duration_s, turn_length, monkeypatch):
    async with running_pool() as pool:
        await pool.subscribe("a", "b")
        for tenant in "ab":
            await pool.submit(tenant, json.dumps([duration_s] * 32).encode())
        pool.add_worker(1)
        transport = pool.clients[0].session.transport.subscriptions
        ack = transport.ack

        async def ack_slowly(*arguments, done):
            await asyncio.sleep(0.3)
            return await ack(*arguments, done=done)

        monkeypatch.setattr(transport, "ack", ack_slowly)
        await pool.wait_until(lambda: len(pool.starts) == 64)
        assert {len(list(turn)) for _, turn in groupby(start.path for start in pool.starts)} == {turn_length}


async def test_failed_request_cancels_no_other_run(monkeypatch):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 20)
        pool.add_worker(10)
        await pool.wait_for_start("a/0")

        async def reject(*_, done):
            monkeypatch.undo()
            raise OverloadedError("busy")

        monkeypatch.setattr(pool.clients[0].session.transport.subscriptions, "ack", reject)
        await pool.submit("a", 1, name="later")
        await pool.wait_until(lambda: len(pool.ended) == 2)
        assert len(pool.starts) == 2


async def test_isolated_worker_stops_run_when_its_lease_expires(monkeypatch):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 500)
        pool.add_worker(1)
        started_s = (await pool.wait_for_start("a/0")).at_s

        async def time_out(*arguments, done=False):
            await asyncio.sleep(arguments[-1])
            raise UnavailableError("no route")

        with monkeypatch.context() as patch:
            for method in ("ack", "claim"):
                patch.setattr(pool.clients[0].session.transport.subscriptions, method, time_out)
            await pool.wait_until(lambda: not pool.running)
        assert loop_time() - started_s == pytest.approx(30, abs=0.01)


async def test_messages_of_lost_worker_run_first_and_concurrently():
    async with running_pool() as pool:
        await pool.subscribe("a", lease_s=1)
        await pool.submit("a", *[5] * 6)
        await pool.lose_worker("a", ["a/4", "a/5"])
        pool.add_worker(3)
        await pool.wait_until(lambda: len(pool.running) == 3)
        assert [(start.path, start.attempt) for start in pool.starts] == [("a/4", 2), ("a/5", 2), ("a/0", 1)]


async def test_messages_of_lost_worker_get_freed_slots_before_other_subscriptions():
    async with running_pool() as pool:
        await pool.subscribe("a", "b", lease_s=1)
        await pool.submit("a", 3, 5, 7, 9)
        await pool.lose_worker("a", ["a/0", "a/1", "a/2", "a/3"])
        pool.add_worker(2)
        await pool.wait_for_start("a/0")
        await pool.submit("b", 1)
        await pool.wait_for_start("b/0")
        assert [start.path for start in pool.starts] == ["a/0", "a/1", "a/2", "a/3", "b/0"]


@pytest.mark.parametrize(
    ("max_attempts", "failures", "error", "outcome"),
    [
        (1, 0, "", "concurrent"),
        (1, 1, WORKER_LOST, "alone"),
        (1, 2, WORKER_LOST, "dead letter"),
        (5, 2, WORKER_LOST, "concurrent"),
        (5, 3, WORKER_LOST, "alone"),
        (5, 4, WORKER_LOST, "dead letter"),
        (5, 4, "ValueError", "alone"),  # The lost attempt ran concurrently, so its crash proves nothing.
    ],
    ids=lambda value: str(value)[:13],
)
async def test_crash_rule_applies_to_whole_worker(max_attempts, failures, error, outcome):
    async with running_pool() as pool:
        await pool.subscribe("a", "b", lease_s=3)
        await pool.submit("a", 5)
        await pool.lose_worker("a", ["a/0"], failures=failures, error=error)
        await pool.submit("b", *[4, 7] * 4)
        pool.add_worker(3, RetryPolicy(max_attempts=max_attempts))
        await asyncio.sleep(60)
        [stream] = (await pool.client.subscription("a").read()).streams
        has_company = any(start.others if start.path == "a/0" else "a/0" in start.others for start in pool.starts)
        assert len(pool.ended - {"a/0"}) == 8
        assert stream.checkpoint.dead_letters == (outcome == "dead letter")
        assert ("a/0" in pool.ended) == (outcome != "dead letter")
        assert has_company == (outcome == "concurrent")


@pytest.mark.slow
async def test_three_workers_keep_their_slots_busy():
    async with running_pool() as pool:
        tenants = [f"t{number}" for number in range(32)]
        await pool.subscribe(*tenants)
        for _ in range(3):
            pool.add_worker(10)
        generator = random.Random(1)
        for number in range(256):
            await pool.submit(generator.choice(tenants), 0.5 * 16 ** generator.random(), name=f"{number}-")
            await asyncio.sleep(0.005)
        samples = []
        while len(pool.starts) < 256:
            samples.append(len(pool.running))
            await asyncio.sleep(0.1)
        assert sum(samples) / len(samples) >= 0.7 * 30
        assert all(len(start.others) < 10 for start in pool.starts)


async def test_rejects_concurrency_below_one():
    async with Client("nowhere:1") as client, client.worker("wakes") as worker:
        with pytest.raises(ValueError, match="concurrency must be positive"):
            await worker.run(asyncio.sleep, concurrency=0)
