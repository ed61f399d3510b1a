"""Concurrent clients that create, append to, close, fork and delete streams, and record every response."""

import asyncio
import dataclasses
import json
import random
import time
from collections.abc import Callable
from typing import Any

from tests.support.history.records import Kind, Op, Outcome, Recorder, RejectionReason, line
from tests.support.raw_http import Connection, RequestError, Response

JSON = "application/json"
TEXT = "text/plain"
PREFIX = "/v1/stream/"
OPEN_STREAMS = 40
LAST_MESSAGE_SUFFIX = "$"
"""Suffix of the last message of each append to a JSON stream."""


@dataclasses.dataclass(slots=True, eq=False)
class Stream:
    """The workload's view of one stream."""

    path: str
    content_type: str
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
    return "".join(
        f'"{message}\n' if message.endswith(LAST_MESSAGE_SUFFIX) else f'"{message}",' for message in messages
    )


def encode(content_type: str, body: str) -> bytes:
    """Convert a body from its history format to a request body."""
    return (f'[{body[:-1]}"]' if body and content_type == JSON else body).encode()


def decode(content_type: str, page: bytes) -> str:
    """Convert a response body to its history format."""
    return as_history_body(json.loads(page)) if content_type.startswith(JSON) else page.decode(errors="replace")


def category(op: Op) -> str:
    """Return the name under which reports count an operation."""
    if op.producer is not None:
        return "producer batch"
    return "fork" if op.source else "close" if op.closes and op.kind == "append" else op.kind


class StreamPool:
    """The streams in use, shared by all workers."""

    def __init__(self) -> None:
        self.streams: list[Stream] = []

    def open_streams(self) -> list[Stream]:
        return [stream for stream in self.streams if not stream.closed and not stream.deleted]

    def existing_streams(self) -> list[Stream]:
        return [stream for stream in self.streams if not stream.deleted]


class Worker:
    """A client that runs random operations sequentially until it is stopped or its connection breaks."""

    def __init__(self, number: int, seed: str, address: tuple[str, int], history: Recorder, pool: StreamPool) -> None:
        self.number = number
        self.history = history
        self.pool = pool
        self.violations: list[str] = []
        self.connection_error = ""
        """The connection error, if one occurred before the worker was stopped."""
        self._random = random.Random(f"{seed}/{number}")
        self._label = f"{seed.replace('/', '-')}-{number}"
        self._count = 0
        self._connection = Connection(*address)
        self._actions: list[tuple[Callable[[], asyncio.Future[None] | object], int]] = [
            (self._create, 5),
            (self._append, 50),
            (self._produce, 32),
            (self._close, 3),
            (self._fork, 5),
            (self._delete, 3),
            (self._recreate, 3),
        ]

    async def run(self, stopped: asyncio.Event, on_response: Callable[[], None]) -> None:
        actions, weights = zip(*self._actions, strict=True)
        try:
            while not stopped.is_set():
                in_use = len(self.pool.open_streams())
                action = self._random.choices(actions, weights)[0]
                if in_use < OPEN_STREAMS // 2:
                    action = self._create
                elif in_use > OPEN_STREAMS * 2 and action in {self._create, self._fork}:
                    action = self._delete
                await action()
                on_response()
        except RequestError as error:
            if not stopped.is_set():
                self.connection_error = str(error)
        finally:
            self._connection.close()

    async def _execute(self, op: Op, stream: Stream, method: str, headers: dict[str, str]) -> Response:
        """Send one operation and record its outcome.

        Raises:
            RequestError: No complete response arrived. The outcome stays unknown.
        """
        response = await self._connection.request(method, stream.url, headers, encode(stream.content_type, op.body))
        op.completed_at = self.history.now(time.monotonic())
        op.status = response.status
        if (classification := classify_response(op, response)) is None:
            self.violations.append(f"{category(op)} of {op.path} returned {response.status}: {response.body[:200]!r}")
        else:
            op.outcome, op.reason = classification
        if op.outcome == "acked" and op.kind != "delete":
            op.next = response.offset
            if op.next and not stream.closed:
                stream.offsets = [*stream.offsets[-9:], op.next]
        stream.closed = stream.closed or op.reason == "closed" or (op.closes and op.outcome == "acked")
        stream.deleted = stream.deleted or op.reason == "gone" or (op.kind == "delete" and op.outcome != "rejected")
        return response

    def _new_op(self, kind: Kind, stream: Stream, records: int = 0, **fields: Any) -> Op:
        """Record the start of an operation that writes up to this many records."""
        body = self._make_body(stream, records) if records else ""
        sent = self.history.now(time.monotonic())
        return self.history.add(Op(kind=kind, path=stream.path, client=self._label, sent=sent, body=body, **fields))

    def _make_body(self, stream: Stream, max_records: int) -> str:
        lines = []
        for _ in range(self._random.randint(1, max_records)):
            self._count += 1
            large = self._random.random() < 0.01
            size = self._random.randint(50_000, 300_000) if large else self._random.randint(30, 400)
            lines.append(line(f"{self._label}-{self._count}", size))
        body = "".join(lines)
        return as_history_body((body[:-1] + LAST_MESSAGE_SUFFIX).split("\n")) if stream.content_type == JSON else body

    def _pick_writable(self) -> Stream | None:
        candidates = [stream for stream in self.pool.open_streams() if stream.owner in {None, self.number}]
        return self._random.choice(candidates) if candidates else None

    async def _create(self, path: str = "", owner: int | None = None) -> None:
        self._count += 1
        stream = Stream(path or f"kill/{self._label}-{self._count}", self._random.choice([JSON, TEXT]), owner)
        closes = owner is None and self._random.random() < 0.05
        records = 3 if self._random.random() < 0.4 else 0
        op = self._new_op("create", stream, records, closes=closes)
        headers = {"content-type": stream.content_type} | ({"stream-closed": "true"} if closes else {})
        response = await self._execute(op, stream, "PUT", headers)
        if op.outcome == "acked":
            self.pool.streams.append(stream)
            if response.status != 201:
                self.violations.append(f"creating a new stream returned {response.status}")

    async def _append(self) -> None:
        if stream := self._pick_writable():
            op = self._new_op("append", stream, 3)
            await self._execute(op, stream, "POST", {"content-type": stream.content_type})

    async def _produce(self) -> None:
        stream = self._pick_writable()
        if stream is None:
            return
        sequence, last = stream.producers.get(self.number, (0, None))
        if last is not None and last.outcome == "unknown":
            return
        closes = stream.owner is None and self._random.random() < 0.03
        producer = f"w{self.number}", 0, sequence
        op = self._new_op("append", stream, 6, closes=closes, producer=producer)
        stream.producers[self.number] = sequence + 1, op
        response = await self._execute(op, stream, "POST", batch_headers(stream, op))
        if op.outcome == "rejected":
            stream.producers[self.number] = sequence, last
        elif response.status == 204 and not closes:
            self.violations.append(f"new batch {producer} of {stream.path} was reported as a duplicate")

    async def _close(self) -> None:
        shared = [stream for stream in self.pool.open_streams() if stream.owner is None]
        if shared:
            stream = self._random.choice(shared)
            records = 2 if self._random.random() < 0.5 else 0
            op = self._new_op("append", stream, records, closes=True)
            headers = {"stream-closed": "true"} | ({"content-type": stream.content_type} if records else {})
            await self._execute(op, stream, "POST", headers)

    async def _fork(self) -> None:
        shared = [stream for stream in self.pool.existing_streams() if stream.owner is None and stream.offsets]
        if shared:
            source = self._random.choice(shared)
            self._count += 1
            fork = Stream(f"kill/{self._label}-{self._count}-fork", source.content_type)
            offset = self._random.choice(source.offsets)
            op = self._new_op("create", fork, source=source.path, at=offset)
            headers = {
                "stream-forked-from": source.url,
                "stream-fork-offset": offset,
                "content-type": source.content_type,
            }
            await self._execute(op, fork, "PUT", headers)
            if op.outcome == "acked":
                self.pool.streams.append(fork)

    async def _delete(self) -> None:
        shared = [candidate for candidate in self.pool.existing_streams() if candidate.owner is None]
        if len(shared) > OPEN_STREAMS // 4:
            stream = self._random.choice(shared[: len(shared) // 2 + 1])
            await self._execute(self._new_op("delete", stream), stream, "DELETE", {})

    async def _recreate(self) -> None:
        """Delete a stream that is private to this worker and recreate it. The old data must never reappear."""
        candidates = [stream for stream in self.pool.existing_streams() if stream.owner == self.number]
        if not candidates:
            self._count += 1
            await self._create(f"kill/{self._label}-{self._count}-private", self.number)
            return
        stream = self._random.choice(candidates)
        op = self._new_op("delete", stream)
        await self._execute(op, stream, "DELETE", {})
        if op.outcome == "acked":
            self.pool.streams.remove(stream)
            await self._create(stream.path, self.number)


def batch_headers(stream: Stream, op: Op) -> dict[str, str]:
    assert op.producer is not None
    name, epoch, sequence = op.producer
    headers = {
        "content-type": stream.content_type,
        "producer-id": name,
        "producer-epoch": str(epoch),
        "producer-seq": str(sequence),
    }
    return headers | ({"stream-closed": "true"} if op.closes else {})


def classify_response(op: Op, response: Response) -> tuple[Outcome, RejectionReason] | None:
    """Return the outcome that a response reports, or None if the response is not a valid one."""
    match category(op), response.status:
        case ("create" | "fork", 200 | 201) | ("producer batch", 200 | 204) | ("append" | "close" | "delete", 204):
            return "acked", ""
        case "fork", 404 | 409 | 410:
            return "rejected", "source"
        case "append" | "producer batch" | "close", 409 if response.closed:
            return "rejected", "closed"
        case "append" | "producer batch" | "close" | "delete", 404 | 410:
            return "rejected", "gone"
        case _, 504:
            return "unknown", ""
        case _, 409 if response.code == "outcome_unknown":
            return "unknown", ""
        case _, 429 | 503 | 507:
            return "rejected", "unavailable"
        case _:
            return None
