"""Workers and a real node in virtual time."""

import asyncio
import contextlib
import zlib
from functools import partial
from typing import NamedTuple

from durable_streams_client import Client, UnavailableError
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import START, Checkpoint, StreamAck
from durable_streams_cluster.features.subscriptions.wiring import FEATURE
from tests.support.virtual_time_node import start_node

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
        self.workers = []
        self.tasks = []
        self.running = {}
        self.starts = []
        self.overlaps = []
        self.ended = set()
        self._changed = asyncio.Event()

    async def subscribe(self, *tenants, **options):
        for tenant in tenants:
            await self.client.subscription(tenant).create(f"{tenant}/*", wake_stream="wakes", **options)

    async def read(self, tenant):
        return await self.client.subscription(tenant).read()

    async def list_failures(self, tenant):
        return [stream.checkpoint.failures for stream in (await self.read(tenant)).streams]

    async def submit(self, tenant, *durations_s, name=""):
        for number, duration_s in enumerate(durations_s):
            await self.client.stream(f"{tenant}/{name}{number}").create(content_type=JSON, body=duration_s)

    def add_worker(self, concurrency, retry=None):
        number = len(self.tasks)
        self.clients.append(Client(self._app))
        self.workers.append(self.clients[number].worker("wakes", name=f"w{number}", retry=retry))

        async def handle(work):
            if work.path in self.running:
                self.overlaps.append(work.path)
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
            async with self.clients[number], self.workers[number] as worker:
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
        assert not pool.overlaps
        for worker, task in zip(pool.workers, pool.tasks, strict=True):
            assert not task.done() or task.cancelled() or (task.result() is None and worker._is_draining)
        for tasks in (pool.tasks, background):
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def intercept_exchanges(client, interceptor=None):
    """Return a list of the client's exchanges. ``interceptor`` gets a function that sends one, and its arguments."""
    transport = client.session.transport.subscriptions
    exchange = transport.exchange
    requests = []

    async def intercept(name, request, timeout_s):
        requests.append(request)
        send = partial(exchange, name, request, timeout_s)
        return await (interceptor(send, name, request, timeout_s) if interceptor else send())

    transport.exchange = intercept
    return requests


async def time_out(_send, _name, _request, timeout_s):
    await asyncio.sleep(timeout_s)
    raise UnavailableError("no route")
