"""Random operations on streams and forks, with a model of their content."""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from durable_streams_cluster.common.limits import RECORD_CHUNK_BYTES
from durable_streams_cluster.http_api.headers import format_sortable_time
from tests.simulation.split.workload import BINARY, JSON, STREAMS, TEXT, Workload
from tests.support.packing import pack

OWNERS = ("ann", "bob", "eve")
Headers = dict[str, object]


class Batch(NamedTuple):
    """A producer's acknowledged append."""

    headers: Headers
    body: bytes
    offset: str


@dataclass
class Stream:
    """The model of a stream. Each byte of ``content`` is one message of a JSON stream, or one byte of any other."""

    path: str
    content_type: str
    content: bytes = b""
    positions: dict[str, int] = field(default_factory=dict)
    """The position in ``content`` of each issued offset."""
    head: int = 0
    stream_seq: int = 0
    batches: dict[str, list[Batch]] = field(default_factory=dict)
    append_times_ms: list[int] = field(default_factory=list)
    is_closed: bool = False
    has_reused_path: bool = False

    def encode(self, content: bytes) -> bytes:
        return json.dumps(list(content)).encode() if self.content_type == JSON else content

    def decode(self, body: bytes) -> bytes:
        return bytes(json.loads(body)) if self.content_type == JSON else body

    def retained_offsets(self) -> list[str]:
        return [offset for offset, position in self.positions.items() if position >= self.head]


class StreamWorkload(Workload):
    """The user of the base protocol and of its extensions."""

    weight = 10

    async def set_up(self) -> None:
        self._live: dict[str, Stream] = {}
        self._deleted: list[Stream] = []
        self._source_paths: set[str] = set()
        self._path_count = 0
        self._racing_requests: list[asyncio.Task[None]] = []
        self._interrupted_forks: list[tuple[Stream, Headers]] = []

    async def step(self) -> None:
        if len(self._live) < 3 or self.random.random() < 0.08:
            await self._create()
            return
        weights = {
            self._append: 20,
            self._fork: 8,
            self._delete: 5,
            self._trim: 3,
            self._pack: 3,
            self._replace_metadata: 2,
            self._acquire_lease: 1,
            self._close: 1,
        }
        (operation,) = self.random.choices(list(weights), list(weights.values()))
        streams = list(self._live.values())
        # Preferring the newest streams makes the chains of forks deep.
        await operation(self.random.choice(streams[-2:] if self.random.random() < 0.5 else streams))

    def _new_path(self) -> str:
        self._path_count += 1
        return f"chats/{self.random.randrange(100)}/{self._path_count}"

    async def _create(self) -> None:
        # The path of a source stays reserved until its last fork is gone.
        unused = [old.path for old in self._deleted if old.path not in {*self._live, *self._source_paths}]
        path = self.random.choice(unused) if unused and self.random.random() < 0.7 else self._new_path()
        stream = Stream(path, self.random.choice((JSON, TEXT, BINARY)), has_reused_path=path in unused)
        options: list[Headers] = [
            {},
            {"stream-ttl": 3600},
            {"stream-expires-at": "2035-01-01T00:00:00Z"},
            {"stream-metadata": '{"title":"first"}'},
            {"stream-lease-duration": 3600, "stream-lease-final-message": "0"},
        ]
        await self._put(stream, self.random.choice(options))
        await self._append(stream)

    async def _put(self, stream: Stream, headers: Headers, expect: tuple[int, ...] = (201,)) -> None:
        headers = headers | {"content-type": stream.content_type}
        response = await self.send(f"PUT {stream.path}", headers, expect=expect, subject=self.random.choice(OWNERS))
        if response.status >= 500:
            self._interrupted_forks.append((stream, headers))
        else:
            stream.positions[response.offset] = len(stream.content)
            self._live[stream.path] = stream

    def _plan_fork(self, source: Stream) -> tuple[Stream, Headers]:
        offsets = source.retained_offsets()
        offset = self.random.choice(offsets[-2:] if self.random.random() < 0.7 else offsets)
        headers: Headers = {"stream-forked-from": STREAMS + source.path, "stream-fork-offset": offset}
        end = source.positions[offset]
        next_end = min((position for position in source.positions.values() if position > end), default=end)
        if next_end > end + 1 and self.random.random() < 0.7:
            headers["stream-fork-sub-offset"] = sub_offset = self.random.randrange(1, next_end - end)
            end += sub_offset
            self.coverage["fork with a sub-offset"] += 1
        self.coverage["source at a reused path"] += source.has_reused_path
        self._source_paths.add(source.path)
        positions = {offset: position for offset, position in source.positions.items() if position <= end}
        fork = Stream(self._new_path(), source.content_type, source.content[:end], positions, source.head)
        fork.append_times_ms += source.append_times_ms
        return fork, headers

    async def _fork(self, source: Stream) -> None:
        await self._put(*self._plan_fork(source))
        if self.random.random() < 0.25:
            await self._trim(source)

    async def _append(self, stream: Stream) -> None:
        content = self.random.randbytes(self.random.choice((1, 3, 40)))
        if stream.content_type != JSON and len(stream.content) < RECORD_CHUNK_BYTES and self.random.random() < 0.1:
            content *= RECORD_CHUNK_BYTES // len(content) + 100
        if stream.content_type == TEXT:
            content = content.hex().encode()
        headers: Headers = {"content-type": stream.content_type}
        body = stream.encode(content)
        if stream.is_closed:
            await self.send(f"POST {stream.path}", headers, body, expect=(409,))
            return
        if producer := self.random.choice(("", "", "first", "second")):
            seq = len(stream.batches.setdefault(producer, []))
            headers |= {"producer-id": producer, "producer-epoch": 1, "producer-seq": seq}
        elif self.random.random() < 0.5:
            stream.stream_seq += 1
            headers["stream-seq"] = f"{stream.stream_seq:05}"
        response = await self.send(f"POST {stream.path}", headers, body, expect=(200 if producer else 204,))
        predecessors = [old for old in self._deleted if old.path == stream.path]
        assert all(response.offset > max(old.positions) for old in (stream, *predecessors)), "an offset has decreased"
        stream.content += content
        stream.positions[response.offset] = len(stream.content)
        stream.append_times_ms.append(self.client.deployment.shards[0].world.clock.wall_ms())
        if producer:
            stream.batches[producer].append(Batch(headers, body, response.offset))

    async def _delete(self, stream: Stream, expect: tuple[int, ...] = (204,)) -> None:
        if (await self.send(f"DELETE {stream.path}", expect=expect)).status == 204:
            self._deleted.append(self._live.pop(stream.path))

    async def _trim(self, stream: Stream) -> None:
        offset = self.random.choice(stream.retained_offsets())
        await self.send(f"PATCH {stream.path}", {"stream-trim-before": offset})
        stream.head = stream.positions[offset]

    async def _pack(self, stream: Stream) -> None:
        deployment = self.client.deployment
        await pack(deployment.shards[deployment.slots.shard_of(stream.path)].group, stream.path)

    async def _replace_metadata(self, stream: Stream) -> None:
        await self.send(f"PATCH {stream.path}", {"stream-metadata": json.dumps({"n": self.random.randrange(1000)})})

    async def _acquire_lease(self, stream: Stream) -> None:
        headers = {
            "content-type": stream.content_type,
            "stream-lease": "acquire",
            "stream-lease-duration": 3600,
            "producer-id": "leaseholder",
            "producer-epoch": 0,
        }
        await self.send(f"PATCH {stream.path}", headers, b"0", expect=(409 if stream.is_closed else 204,))

    async def _close(self, stream: Stream) -> None:
        await self.send(f"POST {stream.path}", {"stream-closed": "true"})
        stream.is_closed = True

    async def before_seal(self) -> None:
        """Start forks and deletions a few loop iterations apart, so that the seal interrupts them at various steps."""
        for stream in self.random.sample(list(self._live.values()), len(self._live) // 2):
            if self.random.random() < 0.5:
                request = self._put(*self._plan_fork(stream), expect=(201, 503, 504))
            else:
                request = self._delete(stream, expect=(204, 503))
            self._racing_requests.append(asyncio.create_task(request))
            for _ in range(self.random.randrange(5)):
                await asyncio.sleep(0)

    async def after_seal(self) -> None:
        await asyncio.gather(*self._racing_requests)
        for path in self._live:
            request = self.random.choice((f"POST {path}", f"DELETE {path}", f"PUT {path}/new"))
            response = await self.send(request, {"stream-closed": "true"}, expect=(503,))
            assert "retry-after" in response.headers

    async def verify(self) -> None:
        for stream in self._live.values():
            for offset in ("-1", self.random.choice(stream.retained_offsets())):
                response = await self.send(f"GET {stream.path}?offset={offset}")
                is_equal = stream.decode(response.body) == stream.content[stream.positions.get(offset, stream.head) :]
                assert is_equal, f"{stream.path} has the wrong content after {offset}"
                assert ("stream-closed" in response.headers) == stream.is_closed
        listing = (await self.send("GET ?prefix=chats/&limit=1000")).json()
        assert [row["path"] for row in listing["streams"]] == sorted(self._live)

    def probes(self) -> Iterator[str]:
        for stream in (*self._live.values(), *self._deleted):
            path = stream.path
            yield from (f"HEAD {path}", f"GET {path}?offset=-1")
            if path in self._source_paths:
                yield f"GET ?forks_of={path}"
            if path not in self._live:
                continue
            yield from (f"GET {path}?{query}" for query in ("offset=now", "tail=1", "tail=5", "limit=2"))
            yield f"GET ?after={path}&limit=2"
            for offset in stream.positions:
                yield from (f"GET {path}?offset={offset}", f"GET {path}?before={offset}&tail=2")
            for time_ms in stream.append_times_ms[::2]:
                yield f"GET {path}?since={format_sortable_time(time_ms)}"

    async def resume(self) -> None:
        for stream in self._live.values():
            if not stream.is_closed:
                await self._retry_appends(stream)
        while self._interrupted_forks:
            await self._put(*self._interrupted_forks.pop(), expect=(200, 201))

    async def _retry_appends(self, stream: Stream) -> None:
        request = f"POST {stream.path}"
        for batches in stream.batches.values():
            for batch in batches:
                assert (await self.send(request, batch.headers, batch.body, expect=(204,))).offset == batch.offset
                await self.send(request, batch.headers | {"producer-epoch": 0}, batch.body, expect=(403,))
                self.coverage["duplicate batch"] += 1
        if stream.stream_seq:
            headers = {"content-type": stream.content_type, "stream-seq": f"{stream.stream_seq:05}"}
            await self.send(request, headers, b"0", expect=(409,))
            self.coverage["repeated Stream-Seq"] += 1

    async def tear_down(self) -> None:
        """Delete half of the streams first, to show that no fork loses its data with its source."""
        for stream in self.random.sample(list(self._live.values()), len(self._live) // 2):
            await self._delete(stream)
        await asyncio.sleep(2)
        await self.verify()
