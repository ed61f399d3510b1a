"""A job queue and a real node in virtual time."""

import asyncio
import contextlib
from collections import Counter
from types import SimpleNamespace
from unittest.mock import patch

from durable_streams_client import Client, StreamNotFoundError
from durable_streams_client.jobs import queued_job
from durable_streams_cluster.features.subscriptions.wiring import FEATURE
from tests.support.virtual_time_node import start_node


class QueueWorker:
    """A worker with its own client, whose requests can be intercepted or cut off."""

    def __init__(self, app, retention_s, handler, options):
        self._app = app
        self._is_dead = False
        self.client = Client(self._forward)
        self.queue = self.client.job_queue("q", retention_s=retention_s)
        self.task = asyncio.create_task(self.queue.run(handler, **options))

    def intercept(self, method, interceptor):
        """Call ``interceptor`` instead of a method of the transport, with that method and its arguments."""
        transport = self.client.session.transport
        send = getattr(transport, method)
        setattr(transport, method, lambda *args, **kwargs: interceptor(send, *args, **kwargs))

    def kill(self):
        """Stop the worker without letting the node learn of it."""
        self._is_dead = True
        self.task.cancel()

    async def _forward(self, scope, receive, send):
        if self._is_dead:
            await asyncio.Future()
        await self._app(scope, receive, send)


class Queue:
    """The queue ``q``. A payload is a plan with one step for each call: an exception's name, or seconds to sleep."""

    def __init__(self, app, client, retention_s):
        self._app = app
        self._retention_s = retention_s
        self.client = client
        self.queue = client.job_queue("q", retention_s=retention_s)
        self.calls = Counter()
        self.running = set()
        self.workers = []

    def add_worker(self, handler=None, **options):
        self.workers.append(QueueWorker(self._app, self._retention_s, handler or self._follow_plan, options))
        return self.workers[-1]

    async def _follow_plan(self, plan, attempt):
        job_id = attempt.path.rpartition("/")[2]
        self.calls[job_id] += 1
        (step,) = plan[self.calls[job_id] - 1 :][:1] or [0]
        await attempt.write(f"call {self.calls[job_id]}")
        if step == "fail":
            raise KeyError("secret")
        self.running.add(job_id)
        try:
            await asyncio.sleep(step)
        finally:
            self.running.discard(job_id)

    async def submit(self, job_id, *plan):
        return await self.queue.submit("t", job_id, list(plan))

    async def read_job(self, job_id):
        return (await self.queue.log("t", job_id).head()).job

    async def read_status(self, job_id):
        return (await self.read_job(job_id)).status

    async def list_streams(self, job_id):
        """Return which of a job's streams exist."""
        paths = {"log": "q/logs/t/{}", "request": "q/requests/t/{}", "letter": "q/requests/t/{}.dead-letters/q"}
        existing = set()
        for kind, path in paths.items():
            with contextlib.suppress(StreamNotFoundError):
                await self.client.stream(path.format(job_id)).head()
                existing.add(kind)
        return existing

    async def is_acknowledged(self):
        return not (await self.client.subscription("q").read()).pending


@contextlib.asynccontextmanager
async def running_queue(retention_s=None, limits=None):
    world = await start_node(limits=limits, features=[FEATURE])
    tasks = [world.streams.leases.run, *world.services.features.tasks.values()]
    background = [asyncio.create_task(task()) for task in tasks]
    with patch.object(queued_job, "time", SimpleNamespace(time=lambda: world.clock.wall_ms() / 1000)):
        async with Client(world.app) as client:
            queue = Queue(world.app, client, retention_s)
            yield queue
            for worker in queue.workers:
                worker.task.cancel()
                with contextlib.suppress(asyncio.CancelledError, Exception):
                    await worker.task
                await worker.client._close(flushes=False)
            for task in background:
                task.cancel()
            await asyncio.gather(*background, return_exceptions=True)
