"""One client of each kind behind a proxy, and the checks of their data.

Each kind has a ``Client`` of its own, so that it must notice a fault without the help of another kind's calls.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

from durable_streams_client import (
    Client,
    LeaseExpiredError,
    OutcomeUnknownError,
    Stream,
    StreamCreated,
    StreamData,
    StreamFailed,
    WriterLease,
)

JSON = "application/json"
LEASE = WriterLease(duration_s=10, final_message="expired")
WRITE_INTERVAL_S = 0.1
POLL_INTERVAL_S = 0.05


class Workload:
    """The clients of one proxy. All their streams are under ``NAME/``.

    A producer writes ``data/busy`` through the proxy, also during a fault. Only ``check`` writes to ``data/idle``, and
    it bypasses the proxy, so the readers are tested even if no write gets through.
    """

    def __init__(self, name: str, target: str, direct: Client, stack: contextlib.AsyncExitStack) -> None:
        self.name = name
        self._target = target
        self._direct = direct
        self._stack = stack
        self._prefix = f"{name}/data/"
        self._busy = self._prefix + "busy"
        self._idle = self._prefix + "idle"
        self._leased = f"{name}/leased"
        self._written: dict[str, list[int]] = {self._busy: [], self._idle: []}
        self._written_under_lease: list[int] = []
        self.has_lost_lease = False
        self._readers: dict[str, asyncio.Task[None]] = {}
        self._consumed: dict[str, list[int]] = {self._busy: [], self._idle: []}
        self._followed: dict[str, list[int]] = {}
        self._listed: list[str] = []
        self._processed: list[int] = []

    async def start(self) -> None:
        for path in (self._busy, self._idle, self._leased):
            await self._direct.stream(path).create(content_type=JSON)
        await self._direct.subscription(self.name).create(streams=[self._busy])
        self._producer = self._open(self._busy).producer()
        self._lease_holder = self._open(self._leased).producer(lease=LEASE)
        self._idle_producer = self._direct.stream(self._idle, content_type=JSON).producer()
        for producer in (self._producer, self._lease_holder, self._idle_producer):
            self._stack.callback(producer.abort)
        self._start_reader("consumer", self._consume(self._open(self._busy)))
        self._start_reader("idle consumer", self._consume(self._open(self._idle)))
        self._start_reader("follow_prefix", self._follow_prefix(self._connect()))
        self._start_reader("follow_newest", self._follow_newest(self._connect()))
        self._start_reader("worker", self._work(self._connect()))

    def _connect(self) -> Client:
        client = Client(self._target)
        self._stack.push_async_callback(client.aclose)
        return client

    def _open(self, path: str) -> Stream:
        return self._connect().stream(path, content_type=JSON)

    def _start_reader(self, kind: str, reader: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(reader)
        self._readers[kind] = task
        self._stack.push_async_callback(cancel, task)

    async def _consume(self, stream: Stream) -> None:
        async with stream.consume() as consumer:
            async for page in consumer:
                self._consumed[stream.path] += page.json()

    async def _follow_prefix(self, client: Client) -> None:
        async for event in client.follow_prefix(self._prefix):
            match event:
                case StreamCreated(path):
                    assert path not in self._followed, f"{path} was reported twice"
                    self._followed[path] = []
                case StreamData(path, page):
                    self._followed[path] += page.json()
                case StreamFailed(_, error):
                    raise error

    async def _follow_newest(self, client: Client) -> None:
        async for page in client.follow_newest(self._prefix):
            self._listed = sorted(stream.path for stream in page)

    async def _work(self, client: Client) -> None:
        async with client.subscription(self.name).worker() as worker:
            async for work in worker:
                self._processed += work.json()

    async def write_continuously(self) -> None:
        while True:
            await self._write()
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def _write(self) -> None:
        number = len(self._written[self._busy])
        await self._producer.append(number)
        self._written[self._busy].append(number)

    async def check(self, deadline_s: float) -> list[str]:
        """Write to every stream and create one. Describe each client that is not up to date at the loop time given."""
        number = len(self._written[self._idle])
        await self._idle_producer.append(number)
        self._written[self._idle].append(number)
        path = f"{self._prefix}new-{number}"
        await self._direct.stream(path).create(content_type=JSON, body=number)
        self._written[path] = [number]

        async def attempt(kind: str, check: Awaitable[None]) -> list[str]:
            try:
                async with asyncio.timeout_at(deadline_s):
                    await check
            except Exception as error:
                return [f"{self.name}: {kind}: {error!r}"]
            return []

        busy = self._written[self._busy]
        problems = await attempt("producer", self._write())
        expectations: dict[str, tuple[Callable[[], object], object]] = {
            "consumer": (lambda: self._consumed[self._busy], busy),
            "idle consumer": (lambda: self._consumed[self._idle], self._written[self._idle]),
            "follow_prefix": (lambda: self._followed, self._written),
            "follow_newest": (lambda: self._listed, sorted(self._written)),
            # A worker receives each message at least once.
            "worker": (lambda: list(dict.fromkeys(self._processed)), busy),
        }
        results = await asyncio.gather(
            attempt("producer", self._check_producer()),
            attempt("lease holder", self._check_lease_holder(number)),
            *(attempt(kind, self._check_reader(kind, *expectation)) for kind, expectation in expectations.items()),
        )
        return problems + [problem for result in results for problem in result]

    async def _check_reader(self, kind: str, get_received: Callable[[], object], expected: object) -> None:
        reader = self._readers[kind]
        while not reader.done():
            if get_received() == expected:
                return
            await asyncio.wait([reader], timeout=POLL_INTERVAL_S)
        reader.result()
        raise AssertionError("the iteration has ended")

    async def _check_producer(self) -> None:
        await self._producer.flush()
        stored = (await self._direct.stream(self._busy).read_all()).json()
        assert stored == self._written[self._busy], stored

    async def _check_lease_holder(self, number: int) -> None:
        """Check that the holder can append, or else that it reports the loss of a lease that has really expired."""
        before = self._written_under_lease
        try:
            await self._lease_holder.append(number)
            await self._lease_holder.flush()
        except LeaseExpiredError:
            self.has_lost_lease = True
            allowed = [[*before, LEASE.final_message]]
        except OutcomeUnknownError as error:
            if not isinstance(error.last_error, LeaseExpiredError):
                raise
            self.has_lost_lease = True
            allowed = [[*before, LEASE.final_message], [*before, number, LEASE.final_message]]
        else:
            self._written_under_lease = [*before, number]
            allowed = [self._written_under_lease]
        stored = (await self._direct.stream(self._leased).read_all()).json()
        assert stored in allowed, stored


async def cancel(task: asyncio.Task[None]) -> None:
    """Cancel a task and discard its result."""
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@contextlib.asynccontextmanager
async def running_workload(name: str, target: str, node_target: str) -> AsyncIterator[Workload]:
    async with Client(node_target) as direct, contextlib.AsyncExitStack() as stack:
        workload = Workload(name, target, direct, stack)
        await workload.start()
        yield workload
