"""Concurrent clients that create, append to, close, fork and delete streams, and record every response."""

import asyncio
import dataclasses
import json
import random
import time
from collections.abc import Callable

from tests.robustness.crash.wire import Answer, BrokenError, Connection
from tests.support.history.records import Kind, Op, Outcome, Recorder, Why, line

JSON, TEXT = "application/json", "text/plain"
PREFIX = "/v1/stream/"
OPEN_STREAMS = 40
LAST = "$"
"""Suffix of the last message of each append to a JSON stream."""


@dataclasses.dataclass(slots=True, eq=False)
class Stream:
    """The workload's view of one stream."""

    path: str
    kind: str
    owner: int | None = None
    offsets: list[str] = dataclasses.field(default_factory=list)
    closed: bool = False
    deleted: bool = False
    producers: dict[int, tuple[int, Op | None]] = dataclasses.field(default_factory=dict)
    """The next sequence number and the last batch of each worker."""

    @property
    def url(self) -> str:
        return PREFIX + self.path


def as_history_body(messages: list[str]) -> str:
    """Return JSON messages as the history records them: one line per append, as long as the stored bytes.

    The checker relies on offsets counting the bytes of bodies. The server stores an append as its messages joined by
    commas, so the line is that text with a newline in place of the last quote.
    """
    return "".join(f'"{message}\n' if message.endswith(LAST) else f'"{message}",' for message in messages)


def encode(kind: str, body: str) -> bytes:
    """Convert a body from its history format to a request body."""
    return (f'[{body[:-1]}"]' if body and kind == JSON else body).encode()


def decode(kind: str, page: bytes) -> str:
    """Convert a response body to its history format."""
    return as_history_body(json.loads(page)) if kind.startswith(JSON) else page.decode(errors="replace")


def category(op: Op) -> str:
    """Return the name under which reports count an operation."""
    if op.producer is not None:
        return "producer batch"
    return "fork" if op.source else "close" if op.closes and op.kind == "append" else op.kind


class Pool:
    """The streams in use, shared by all workers."""

    def __init__(self) -> None:
        self.streams: list[Stream] = []

    def open(self) -> list[Stream]:
        return [stream for stream in self.streams if not stream.closed and not stream.deleted]

    def alive(self) -> list[Stream]:
        return [stream for stream in self.streams if not stream.deleted]


class Worker:
    """A client that runs random operations sequentially until it is stopped or its connection breaks."""

    def __init__(self, number: int, seed: str, address: tuple[str, int], history: Recorder, pool: Pool) -> None:
        self.number = number
        self.history, self.pool = history, pool
        self.wrong: list[str] = []
        self.broken = ""
        """The connection error, if one occurred before the worker was stopped."""
        self._random = random.Random(f"{seed}/{number}")
        self._label = f"{seed.replace('/', '-')}-{number}"
        self._count = 0
        self._connection = Connection(*address)
        self._actions: list[tuple[Callable[[], asyncio.Future[None] | object], int]] = [
            (self._create, 5),
            (self._append, 50),
            (self._batch, 32),
            (self._close, 3),
            (self._fork, 5),
            (self._delete, 3),
            (self._make_again, 3),
        ]

    async def run(self, stopped: asyncio.Event, answered: Callable[[], None]) -> None:
        actions, weights = zip(*self._actions, strict=True)
        try:
            while not stopped.is_set():
                in_use = len(self.pool.open())
                action = self._random.choices(actions, weights)[0]
                if in_use < OPEN_STREAMS // 2:
                    action = self._create
                elif in_use > OPEN_STREAMS * 2 and action in {self._create, self._fork}:
                    action = self._delete
                await action()
                answered()
        except BrokenError as error:
            if not stopped.is_set():
                self.broken = str(error)
        finally:
            self._connection.close()

    async def _do(self, op: Op, stream: Stream, method: str, headers: dict[str, str]) -> Answer:
        """Send one operation and record its outcome.

        Raises:
            BrokenError: No complete response arrived. The outcome stays unknown.
        """
        answer = await self._connection.request(method, stream.url, headers, encode(stream.kind, op.body))
        op.answered, op.status = self.history.now(time.monotonic()), answer.status
        if (found := verdict(op, answer)) is None:
            self.wrong.append(f"{category(op)} of {op.path} returned {answer.status}: {answer.body[:200]!r}")
        else:
            op.outcome, op.why = found
        if op.outcome == "acked" and op.kind != "delete":
            op.next = answer.offset
            if op.next and not stream.closed:
                stream.offsets = [*stream.offsets[-9:], op.next]
        stream.closed = stream.closed or op.why == "closed" or (op.closes and op.outcome == "acked")
        stream.deleted = stream.deleted or op.why == "gone" or (op.kind == "delete" and op.outcome != "refused")
        return answer

    def _op(self, kind: Kind, stream: Stream, records: int = 0, **more: object) -> Op:
        """Record the start of an operation that writes up to this many records."""
        body = self._body(stream, records) if records else ""
        sent = self.history.now(time.monotonic())
        return self.history.add(Op(kind=kind, path=stream.path, client=self._label, sent=sent, body=body, **more))

    def _body(self, stream: Stream, max_records: int) -> str:
        lines = []
        for _ in range(self._random.randint(1, max_records)):
            self._count += 1
            large = self._random.random() < 0.01
            size = self._random.randint(50_000, 300_000) if large else self._random.randint(30, 400)
            lines.append(line(f"{self._label}-{self._count}", size))
        body = "".join(lines)
        return as_history_body((body[:-1] + LAST).split("\n")) if stream.kind == JSON else body

    def _usable(self) -> Stream | None:
        mine = [stream for stream in self.pool.open() if stream.owner in {None, self.number}]
        return self._random.choice(mine) if mine else None

    async def _create(self, path: str = "", owner: int | None = None) -> None:
        self._count += 1
        stream = Stream(path or f"kill/{self._label}-{self._count}", self._random.choice([JSON, TEXT]), owner)
        closes = owner is None and self._random.random() < 0.05
        records = 3 if self._random.random() < 0.4 else 0
        op = self._op("create", stream, records, closes=closes)
        headers = {"content-type": stream.kind} | ({"stream-closed": "true"} if closes else {})
        answer = await self._do(op, stream, "PUT", headers)
        if op.outcome == "acked":
            self.pool.streams.append(stream)
            if answer.status != 201:
                self.wrong.append(f"creating a new stream returned {answer.status}")

    async def _append(self) -> None:
        if stream := self._usable():
            op = self._op("append", stream, 3)
            await self._do(op, stream, "POST", {"content-type": stream.kind})

    async def _batch(self) -> None:
        stream = self._usable()
        if stream is None:
            return
        sequence, last = stream.producers.get(self.number, (0, None))
        if last is not None and last.outcome == "unknown":
            return
        closes = stream.owner is None and self._random.random() < 0.03
        producer = f"w{self.number}", 0, sequence
        op = self._op("append", stream, 6, closes=closes, producer=producer)
        stream.producers[self.number] = sequence + 1, op
        answer = await self._do(op, stream, "POST", batch_headers(stream, op))
        if op.outcome == "refused":
            stream.producers[self.number] = sequence, last
        elif answer.status == 204 and not closes:
            self.wrong.append(f"new batch {producer} of {stream.path} was reported as a duplicate")

    async def _close(self) -> None:
        public = [stream for stream in self.pool.open() if stream.owner is None]
        if public:
            stream = self._random.choice(public)
            records = 2 if self._random.random() < 0.5 else 0
            op = self._op("append", stream, records, closes=True)
            headers = {"stream-closed": "true"} | ({"content-type": stream.kind} if records else {})
            await self._do(op, stream, "POST", headers)

    async def _fork(self) -> None:
        public = [stream for stream in self.pool.alive() if stream.owner is None and stream.offsets]
        if public:
            source = self._random.choice(public)
            self._count += 1
            fork = Stream(f"kill/{self._label}-{self._count}-fork", source.kind)
            offset = self._random.choice(source.offsets)
            op = self._op("create", fork, source=source.path, at=offset)
            headers = {"stream-forked-from": source.url, "stream-fork-offset": offset, "content-type": source.kind}
            await self._do(op, fork, "PUT", headers)
            if op.outcome == "acked":
                self.pool.streams.append(fork)

    async def _delete(self) -> None:
        public = [each for each in self.pool.alive() if each.owner is None]
        if len(public) > OPEN_STREAMS // 4:
            stream = self._random.choice(public[: len(public) // 2 + 1])
            await self._do(self._op("delete", stream), stream, "DELETE", {})

    async def _make_again(self) -> None:
        """Delete a stream that is private to this worker and recreate it. The old data must never reappear."""
        mine = [stream for stream in self.pool.alive() if stream.owner == self.number]
        if not mine:
            self._count += 1
            await self._create(f"kill/{self._label}-{self._count}-private", self.number)
            return
        stream = self._random.choice(mine)
        op = self._op("delete", stream)
        await self._do(op, stream, "DELETE", {})
        if op.outcome == "acked":
            self.pool.streams.remove(stream)
            await self._create(stream.path, self.number)


def batch_headers(stream: Stream, op: Op) -> dict[str, str]:
    assert op.producer is not None
    name, epoch, sequence = op.producer
    headers = {
        "content-type": stream.kind,
        "producer-id": name,
        "producer-epoch": str(epoch),
        "producer-seq": str(sequence),
    }
    return headers | ({"stream-closed": "true"} if op.closes else {})


def verdict(op: Op, answer: Answer) -> tuple[Outcome, Why] | None:
    """Return the outcome that a response reports, or None if the response is not a valid one."""
    match category(op), answer.status:
        case ("create" | "fork", 200 | 201) | ("producer batch", 200 | 204) | ("append" | "close" | "delete", 204):
            return "acked", ""
        case "fork", 404 | 409 | 410:
            return "refused", "source"
        case "append" | "producer batch" | "close", 409 if answer.closed:
            return "refused", "closed"
        case "append" | "producer batch" | "close" | "delete", 404 | 410:
            return "refused", "gone"
        case _, 504:
            return "unknown", ""
        case _, 409 if answer.code == "outcome_unknown":
            return "unknown", ""
        case _, 429 | 503 | 507:
            return "refused", "not now"
        case _:
            return None
