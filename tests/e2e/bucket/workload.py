"""Clients that append, fork, trim, delete and read during faults, and check every response against a model.

The chaos workload is not used, because its history checker has no model of trims.
"""

import asyncio
import contextlib
import dataclasses
import itertools
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from random import Random

from tests.e2e.bucket.harness import BINARY
from tests.e2e.bucket.proxy import FaultyProxy
from tests.support.raw_http import Connection, RequestError, Response
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S

WRITERS = 6
READERS = 4
MAX_STREAMS_PER_WRITER = 4
MAX_FORK_DEPTH = 2
PAUSE_S = 0.05
GONE = (404, 410)


@dataclasses.dataclass(eq=False)
class StreamModel:
    """The expected state of a stream. Only one writer changes it, with one request at a time."""

    path: str
    content: bytearray
    """All bytes since the start, including trimmed ones and those of an append in flight."""
    ends: list[tuple[int, str]]
    """The byte position and the offset of the earliest retained point, and of each acknowledged append after it."""
    depth: int = 0
    next_seq: int = 0
    discarded_upto: float = 0
    """The position before which a read may get 404 or 410, because a trim or a deletion has been sent."""


class Workload:
    """The writers and readers. Each request goes to a random port, and is retried until its outcome is known.

    Attributes:
        completed: The number of completed operations of each kind, and of failed attempts by status.
    """

    def __init__(self, ports: Sequence[int], token: str, proxy: FaultyProxy, seed: str) -> None:
        self._ports = ports
        self._authorization = {"authorization": f"Bearer {token}"}
        self._proxy = proxy
        self._rng = Random(seed)
        self._numbers = itertools.count()
        self._streams: list[list[StreamModel]] = [[] for _ in range(WRITERS)]
        self.is_stopping = False
        self.completed = Counter[str]()

    @property
    def streams(self) -> list[StreamModel]:
        return list(itertools.chain(*self._streams))

    async def run(self) -> None:
        """Run the clients until ``is_stopping`` is set. Raises on the first wrong response."""
        async with asyncio.TaskGroup() as tasks:
            for streams in self._streams:
                tasks.create_task(self._run_writer(streams))
            for _ in range(READERS):
                tasks.create_task(self._run_reader())

    async def verify(self, port: int) -> None:
        """Check all retained bytes of all streams through one port, after the clients have stopped."""
        for stream in self.streams:
            response = await self._request("GET", f"{stream.path}?offset=-1", {200}, port=port)
            is_equal = response.body == stream.content[stream.ends[0][0] :]
            assert is_equal, f"{stream.path} has changed"

    async def delete_all(self) -> None:
        for streams in self._streams:
            while streams:
                await self._delete(streams.pop())

    async def _run_writer(self, streams: list[StreamModel]) -> None:
        while not self.is_stopping:
            await asyncio.sleep(PAUSE_S)
            [action] = self._rng.choices(["append", "trim", "fork", "create"], [88, 5, 4, 3])
            if action == "create" or not streams:
                streams.append(await self._create())
            elif len(streams) > MAX_STREAMS_PER_WRITER:
                await self._delete(streams.pop(self._rng.randrange(len(streams))))
            elif action == "trim":
                await self._trim(self._rng.choice(streams))
            elif action == "append":
                await self._append(self._rng.choice(streams))
            elif (source := self._rng.choice(streams)).depth < MAX_FORK_DEPTH:
                streams.append(await self._fork(source))

    async def _create(self) -> StreamModel:
        path = f"/v1/stream/load/{next(self._numbers)}"
        response = await self._request("PUT", path, {200, 201}, BINARY)
        self.completed["create"] += 1
        return StreamModel(path, bytearray(), [(0, response.offset)])

    async def _append(self, stream: StreamModel) -> None:
        body = self._rng.randbytes(self._rng.randint(1, self._rng.choice([60, 60, 4_000, 4_000, 60_000])))
        producer = {"producer-id": stream.path, "producer-epoch": "0", "producer-seq": str(stream.next_seq)}
        stream.content += body
        response = await self._request("POST", stream.path, {200, 204}, BINARY | producer, body)
        stream.next_seq += 1
        stream.ends.append((len(stream.content), response.offset))
        self.completed["append"] += 1

    async def _fork(self, source: StreamModel) -> StreamModel:
        path = f"/v1/stream/load/{next(self._numbers)}"
        count = self._rng.randint(1, len(source.ends))
        position, offset = source.ends[count - 1]
        fork = {"stream-forked-from": source.path, "stream-fork-offset": offset}
        response = await self._request("PUT", path, {200, 201}, BINARY | fork)
        self.completed["fork"] += 1
        ends = [*source.ends[: count - 1], (position, response.offset)]
        return StreamModel(path, source.content[:position], ends, source.depth + 1)

    async def _trim(self, stream: StreamModel) -> None:
        del stream.ends[: self._rng.randint(0, len(stream.ends) // 2)]
        stream.discarded_upto, offset = stream.ends[0]
        await self._request("PATCH", stream.path, {204}, {"stream-trim-before": offset})
        self.completed["trim"] += 1

    async def _delete(self, stream: StreamModel) -> None:
        stream.discarded_upto = float("inf")
        await self._request("DELETE", stream.path, {204, *GONE})
        self.completed["delete"] += 1

    async def _run_reader(self) -> None:
        while not self.is_stopping:
            await asyncio.sleep(PAUSE_S)
            if self.streams:
                await self._read(self._rng.choice(self.streams))

    async def _read(self, stream: StreamModel) -> None:
        (position, offset) = self._rng.choice(stream.ends)
        acknowledged = stream.ends[-1][0]
        response = await self._request("GET", f"{stream.path}?offset={offset}", {200, *GONE})
        if response.status in GONE:
            assert position < stream.discarded_upto, f"{stream.path} has lost the data at {offset}: {response}"
            return
        end = position + len(response.body)
        is_equal = response.body == stream.content[position:end]
        assert is_equal, f"{stream.path} has changed after {offset}"
        assert end >= acknowledged, f"{stream.path} ends at byte {end}, but {acknowledged} were acknowledged"
        self.completed["read"] += 1

    async def _request(
        self,
        method: str,
        target: str,
        expected: Collection[int],
        headers: Mapping[str, str] | None = None,
        body: bytes = b"",
        *,
        port: int | None = None,
    ) -> Response:
        deadline_s = asyncio.get_running_loop().time() + READY_TIMEOUT_S
        failure = ""
        while asyncio.get_running_loop().time() < deadline_s:
            corruptions = self._proxy.injected["corrupt"]
            was_corrupting = self._proxy.fault == "corrupt"
            try:
                with contextlib.closing(Connection(LOOPBACK, port or self._rng.choice(self._ports))) as connection:
                    response = await connection.request(
                        method, target, {**self._authorization, **(headers or {})}, body
                    )
            except RequestError as error:
                failure = str(error)
                self.completed["no response"] += 1
            else:
                if response.status in expected:
                    return response
                failure = f"{response.status} {response.body!r}"
                may_be_corrupt = was_corrupting or self._proxy.injected["corrupt"] > corruptions
                is_retryable = response.status in {429, 503, 504} or (may_be_corrupt and response.code == "data_loss")
                assert is_retryable, f"{method} {target} {headers}: {failure}"
                self.completed[f"status {response.status}"] += 1
            await asyncio.sleep(4 * PAUSE_S)
        raise AssertionError(f"{method} {target} keeps failing: {failure}")
