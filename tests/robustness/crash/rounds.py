"""Rounds of load, SIGKILL, restart and check on one data directory."""

import asyncio
import collections
import dataclasses
import random
import time
from collections.abc import Callable, Iterable
from urllib.parse import urlsplit

from tests.robustness.crash.workload import PREFIX, Stream, StreamPool, Worker, batch_headers, category, decode, encode
from tests.support.history.checker import check
from tests.support.history.records import START, Op, Recorder
from tests.support.history.settle import settle
from tests.support.raw_http import Connection, RequestError
from tests.support.server_process import Server

WORKERS = 16
READERS = 8
LOAD_TIMEOUT_S = 60.0
MAX_RESPONSES = 800


@dataclasses.dataclass(slots=True)
class Report:
    """Totals over all rounds, and the violations found."""

    rounds: int = 0
    restarts: int = 0
    streams: int = 0
    duplicates: int = 0
    retried: int = 0
    acknowledged: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    unknown: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    violations: list[str] = dataclasses.field(default_factory=list)

    def __str__(self) -> str:
        lines = [
            f"kill -9: {self.rounds} rounds, {self.restarts} restarts, {self.streams} streams checked",
            f"acknowledged: {dict(self.acknowledged)}",
            f"interrupted by the kill, outcome unknown: {dict(self.unknown)}",
            f"acknowledged batches retried and deduplicated: {self.duplicates}",
            f"batches with unknown outcome retried: {self.retried}",
            f"violations: {len(self.violations)}",
        ]
        return "\n".join(lines)


class CrashTest:
    """The test driver. It holds the history, the stream pool and the random generator across restarts."""

    def __init__(self, server: Server, seed: str) -> None:
        self.server = server
        self.seed = seed
        self.history = Recorder()
        self.pool = StreamPool()
        self.report = Report()
        self.workers = WORKERS
        parts = urlsplit(server.url)
        self._address = parts.hostname or "", parts.port or 0
        self._random = random.Random(seed)

    def run(self, rounds: int, log: Callable[[str], None] = print) -> Report:
        self._first_start()
        for number in range(rounds):
            first_op = len(self.history.ops)
            if self._is_running():
                asyncio.run(self._run_load(number))
                self._restart()
            if not self._is_running():
                break
            touched = {op.path for op in self.history.ops[first_op:]}
            unknown = [op for op in self.history.ops[first_op:] if op.outcome == "unknown"]
            self.report.unknown.update(map(category, unknown))
            asyncio.run(self._check(touched))
            self.report.rounds += 1
            op_count = len(self.history.ops) - first_op
            log(
                f"round {number}: {op_count} operations, {len(unknown)} unknown, "
                f"{len(touched)} streams{self._round_details()}"
            )
            if self.report.violations:
                break
        else:
            self._restart()
            if self._is_running():
                asyncio.run(self._check({op.path for op in self.history.ops}))
        self.report.acknowledged = self._count_acknowledged()
        return self.report

    def _count_acknowledged(self) -> collections.Counter[str]:
        writes = (op for op in self.history.ops if op.outcome == "acked" and op.kind != "read")
        return collections.Counter(map(category, writes))

    def _is_running(self) -> bool:
        return self.server.process is not None and self.server.process.running

    def _first_start(self) -> None:
        """Start the server for the first round."""
        self.server.start()

    def _round_details(self) -> str:
        """Return extra text for the log line of the last round."""
        return ""

    def _is_exit_expected(self) -> bool:
        """Return whether it is expected that the server exited before the driver killed it."""
        return False

    async def _run_load(self, round_number: int) -> None:
        """Run the workers until a random number of responses has arrived, then SIGKILL with requests in flight."""
        stopped = asyncio.Event()
        target = self._random.randint(20, MAX_RESPONSES)
        delay = self._random.uniform(0.0, 0.01)
        responses = 0

        def kill() -> None:
            stopped.set()
            self.server.kill()

        def on_response() -> None:
            nonlocal responses
            responses += 1
            if responses == target:
                asyncio.get_running_loop().call_later(delay, kill)

        seed = f"{self.seed}/{round_number}"
        workers = [Worker(i, seed, self._address, self.history, self.pool) for i in range(self.workers)]
        try:
            async with asyncio.timeout(LOAD_TIMEOUT_S):
                await asyncio.gather(*(worker.run(stopped, on_response) for worker in workers))
        except TimeoutError:
            self.report.violations.append(f"only {responses} of {target} responses arrived within {LOAD_TIMEOUT_S:g} s")
        finally:
            errors = [
                f"a connection broke before the kill: {worker.connection_error}"
                for worker in workers
                if worker.connection_error
            ]
            self.report.violations += [] if errors and self._is_exit_expected() else errors
            self.server.kill()
        self.report.violations += [violation for worker in workers for violation in worker.violations]

    def _restart(self) -> None:
        """Restart on the same data. Each attempt has a 20% chance of being killed during recovery."""
        if self._is_running():
            self.server.kill()
        while self._random.random() < 0.2:
            self.server.launch().kill_after(self._random.uniform(0.0, 1.0))
            self.report.restarts += 1
        self.server.start()
        self.report.restarts += 1

    async def _check(self, paths: Iterable[str], *, retry_batches: bool = True) -> None:
        """Read the streams and check the history. With ``retry_batches``, then retry each producer's last batch."""
        pending = sorted(paths)
        reads = {}

        async def reader() -> None:
            connection = Connection(*self._address)
            try:
                while pending:
                    path = pending.pop()
                    reads[path] = await self._read_stream(connection, path)
            finally:
                connection.close()

        await asyncio.gather(*(reader() for _ in range(READERS)))
        self.report.streams += len(reads)
        self._verify(reads)
        for stream in self.pool.streams:
            if (read := reads.get(stream.path)) is not None:
                stream.closed = read.closed
                stream.deleted = read.outcome != "acked"
        self.pool.streams = self.pool.existing_streams()
        for stream in self.pool.streams:
            if retry_batches and stream.path in reads:
                await self._retry_last_batches(stream)
            for worker, (sequence, op) in stream.producers.items():
                if op is not None and op.outcome == "rejected":
                    stream.producers[worker] = sequence - 1, None

    def _verify(self, reads: dict[str, Op]) -> None:
        """Resolve unknown outcomes with these reads, and check the history of their streams and related forks."""
        failed = [read for read in reads.values() if read.outcome == "unknown"]
        self.report.violations += [f"{read.path}: a read failed with {read.status}: {read.body}" for read in failed]
        settle(self.history.ops, {path: read for path, read in reads.items() if read.outcome != "unknown"})
        roots: dict[str, str] = {}
        for op in self.history.ops:
            roots.setdefault(op.path, roots[op.source] if op.source else op.path)
        families = {roots[path] for path in reads}
        self.report.violations += check([op for op in self.history.ops if roots[op.path] in families])

    async def _read_stream(self, connection: Connection, path: str) -> Op:
        """Read a whole stream and record that. The outcome is unknown if a request fails or HEAD disagrees with GET."""
        op = Op(kind="read", path=path, start=START, sent=self.history.now(time.monotonic()))
        head = await connection.request("HEAD", PREFIX + path)
        pages = []
        offset = "-1"
        while (page := await connection.request("GET", f"{PREFIX}{path}?offset={offset}")).status == 200:
            pages.append(decode(page.headers.get("content-type", ""), page.body))
            if page.up_to_date:
                break
            if page.offset == offset:
                raise RequestError(f"{path}: read at {offset} made no progress")
            offset = page.offset
        op.completed_at = self.history.now(time.monotonic())
        op.status = page.status
        if page.status == head.status == 200 and page.offset == head.offset:
            op.outcome = "acked"
            op.body = "".join(pages)
            op.next = head.offset
            op.up_to_date = True
            op.closed = head.closed
        elif page.status == head.status and page.status in (404, 410):
            op.outcome = "rejected"
            op.reason = "gone"
        else:
            op.body = f"GET ended at {page.offset!r}; HEAD returned {head.status} and {head.offset!r}"
            return op
        return self.history.add(op)

    async def _retry_last_batches(self, stream: Stream) -> None:
        """Retry each producer's last batch: a stored one must be deduplicated, and a lost one must be stored now."""
        connection = Connection(*self._address)
        # Closing batches go last, because they would close the stream for the others.
        for op in sorted((op for _, op in stream.producers.values() if op is not None), key=lambda op: op.closes):
            stored = op.outcome == "acked"
            if stream.closed and not (stored and op.closes):
                continue
            body = encode(stream.content_type, op.body)
            response = await connection.request("POST", stream.url, batch_headers(stream, op), body)
            if response.status not in ({204} if stored else {200, 204} if op.closes else {200}):
                self.report.violations.append(
                    f"{stream.path}: last batch {op.producer} ({'' if stored else 'not '}found after a restart) "
                    f"was retried and returned {response.status}: {response.body[:200]!r}"
                )
            elif op.status in (200, 204):
                self.report.duplicates += 1
            else:
                self.report.retried += 1
                op.outcome = "acked"
                op.reason = ""
                op.status = response.status
                op.next = response.offset
                op.attempts = op.attempts + 1
                op.completed_at = self.history.now(time.monotonic())
                stream.closed = stream.closed or op.closes
        connection.close()
