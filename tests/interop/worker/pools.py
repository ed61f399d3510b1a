"""Worker processes of either language, whose runs last until the test ends them."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable, Sequence
from subprocess import PIPE
from typing import NamedTuple
from uuid import uuid4

from durable_streams_client import Client


class Options(NamedTuple):
    concurrency: int
    max_attempts: int = 5
    handler: str = "cooperative"
    """A ``cooperative`` handler ends when it is interrupted, and a ``stubborn`` one does not."""
    timeout_s: float = 600
    drain_s: float = 0
    min_late_wait_s: float = 60
    """The least time for which a worker waits for a handler after its timeout."""


class Run(NamedTuple):
    path: str
    worker: int
    attempt: int
    generation: int
    others: set[str]
    """The runs of the same worker that were in progress at the start."""


class Pools:
    """The workers of one wake stream. All paths and subscriptions are relative to a prefix of their own.

    Attributes:
        starts: Every run that has started.
        running: The runs in progress by path, oldest first.
        finished: The paths of the runs that the test has ended.
        ready_count: The number of workers whose program has started.
        events: The other reports of the workers, such as warnings.
    """

    def __init__(self, client: Client, command: Sequence[str]) -> None:
        self.client = client
        self.prefix = f"{uuid4().hex}-"
        self._wake_stream = f"{self.prefix}wakes"
        self._command = command
        self._processes: list[asyncio.subprocess.Process] = []
        self._readers: list[asyncio.Task[None]] = []
        self._changed = asyncio.Event()
        self.starts: list[Run] = []
        self.running: dict[str, Run] = {}
        self.finished: set[str] = set()
        self.ready_count = 0
        self.events: list[str] = []

    async def subscribe(self, *tenants: str, pattern: str = "*", **options) -> None:
        for tenant in tenants:
            name = self.prefix + tenant
            await self.client.subscription(name).create(f"{name}/{pattern}", wake_stream=self._wake_stream, **options)

    async def submit(self, *paths: str, body: bytes = b"1") -> None:
        for path in paths:
            await self.client.stream(self.prefix + path).create(content_type="application/json", body=body)

    async def read(self, tenant: str):
        return await self.client.subscription(self.prefix + tenant).read()

    async def read_checkpoint(self, path: str):
        streams = (await self.read(path.partition("/")[0])).streams
        return next(stream.checkpoint for stream in streams if stream.path == self.prefix + path)

    async def read_dead_letters(self, path: str) -> list[dict]:
        letters = f"{self.prefix}{path}.dead-letters/{self.prefix}{path.partition('/')[0]}"
        return (await self.client.stream(letters).read_all()).json()

    async def count_dead_letters(self, tenant: str) -> dict[str, int]:
        streams = (await self.read(tenant)).streams
        return {stream.path.removeprefix(self.prefix): stream.checkpoint.dead_letters for stream in streams}

    async def add_worker(self, concurrency: int, max_attempts: int = 5, **options) -> int:
        """Start a worker, and return its number."""
        arguments = [
            *self._command,
            self._wake_stream,
            json.dumps(Options(concurrency, max_attempts, **options)._asdict()),
        ]
        worker = len(self._processes)
        self._processes.append(await asyncio.create_subprocess_exec(*arguments, stdin=PIPE, stdout=PIPE))
        reader = asyncio.create_task(self._read_events(worker, concurrency))
        reader.add_done_callback(lambda _: self._changed.set())
        self._readers.append(reader)
        return worker

    async def kill(self, worker: int) -> None:
        process = self._processes[worker]
        self._readers[worker].cancel()
        if process.returncode is None:
            process.kill()
        await process.wait()
        self.running = {path: run for path, run in self.running.items() if run.worker != worker}

    async def stop(self, worker: int) -> None:
        """Start the drain of a worker."""
        self._processes[worker].stdin.write(b"stop\n")
        await self.wait_until(lambda: "draining" in self.events)

    def finish(self, path: str, command: str = "finish") -> None:
        """Let a run succeed, or ``cancel`` it from within."""
        self._processes[self.running.pop(path).worker].stdin.write(f"{command} {self.prefix}{path}\n".encode())
        self.finished.add(path)

    async def finish_next(self) -> None:
        """Wait until a run is in progress, and let the oldest one succeed."""
        await self.wait_until(lambda: self.running)
        self.finish(next(iter(self.running)))

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition. Fail if a worker has exited or exceeded its slots, or a run has started twice."""
        while True:
            for reader in self._readers:
                if reader.done() and not reader.cancelled():
                    reader.result()
            if condition():
                return
            self._changed.clear()
            await self._changed.wait()

    async def aclose(self) -> None:
        for worker in range(len(self._processes)):
            await self.kill(worker)
            self._processes[worker].stdin.close()

    async def _read_events(self, worker: int, concurrency: int) -> None:
        async for line in self._processes[worker].stdout:
            report = json.loads(line.decode().replace(self.prefix, ""))
            event = report["event"]
            path = report.get("path")
            if event == "start":
                others = {run.path for run in self.running.values() if run.worker == worker}
                assert path not in self.running, f"{path} runs twice"
                assert len(others) < concurrency
                self.running[path] = Run(path, worker, report["attempt"], report["generation"], others)
                self.starts.append(self.running[path])
            elif event == "end":
                self.running.pop(path, None)
            elif event == "ready":
                self.ready_count += 1
            else:
                self.events.append(event)
            self._changed.set()
        raise AssertionError(f"worker {worker} has exited")


@contextlib.asynccontextmanager
async def running_pools(targets: Sequence[str], command: Sequence[str]) -> AsyncIterator[Pools]:
    """Yield a set of workers that ``command`` starts, and kill them afterwards."""
    async with Client(targets) as client, contextlib.aclosing(Pools(client, command)) as pools:
        yield pools
