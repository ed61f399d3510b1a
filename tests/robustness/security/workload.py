"""Generated sequences of legal but expensive requests from one tenant.

Each ``Client`` has its own streams and its own random generator. A seed therefore fixes the requests of every client,
although not their interleaving or how many of them fit into the time.
"""

import asyncio
import contextlib
import gzip
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from random import Random
from typing import Any
from urllib.parse import urlencode

import grpc
import httpx

from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.support.server_process import LOOPBACK

JSON = "application/json"
BINARY = "application/octet-stream"
MAX_APPEND_BYTES = 16 * MIB
MAX_FORK_DEPTH = 64
CHAIN_DEPTH = 56
LARGE_APPENDS_PER_CHAIN = 4
MESSAGE_BYTES = 128
"""The size of a JSON message with its separator."""
SMALL_SIZES = (KIB, 8 * KIB, 200 * KIB)
LARGE_SIZES = (MIB, 4 * MIB, MAX_APPEND_BYTES)
BURST_SIZES = (1, 8, 40, 200)
PATIENCES_S = (0.0, 0.05, 0.5, 2.0)
"""The times after which a reader disconnects."""
WRITE_TIMEOUT_S = 60
RETRY_DELAY_S = 0.1
OK = "ok"
OVERLOADED = "overloaded"
DISCONNECTED = "disconnected"
HTTP_READS = ("catch-up", "page", "long-poll", "sse", "state view", "head", "list")
GRPC_READS = ("Read", "Follow", "Head", "List")


@dataclass(frozen=True)
class Access:
    """The ports of the server under test, and the credentials of one tenant."""

    http_port: int
    grpc_port: int
    tenant: str
    bearer: str

    @property
    def streams_url(self) -> str:
        return f"http://{LOOPBACK}:{self.http_port}/v1/stream/"

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (("authorization", self.bearer),)

    @property
    def grpc_target(self) -> str:
        return f"{LOOPBACK}:{self.grpc_port}"


CHANNEL_OPTIONS = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),
)


@dataclass
class Stream:
    """A client's record of one of its streams. ``offsets`` are append boundaries, and the last is the tail."""

    path: str
    offsets: list[str]
    depth: int = 0


@dataclass
class Report:
    """The log of the requests of all clients."""

    results: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of requests by kind and result."""
    bursts: list[tuple[float, str]] = field(default_factory=list)
    """The monotonic start time and the description of each burst of reads."""

    @property
    def unexpected(self) -> list[tuple[str, str]]:
        """The kinds and results of the requests that failed although they were legal."""
        return [(kind, result) for kind, result in self.results if result not in (OK, OVERLOADED, DISCONNECTED)]


class WriteFailed(Exception):
    """A write has failed, so the client no longer knows the state of its streams."""


@cache
def build_body(content_type: str, size: int) -> bytes:
    """Return about ``size`` bytes. JSON consists of Durable State events, which are expensive to render."""
    if content_type == BINARY:
        return Random(size).randbytes(4 * KIB) * (size // (4 * KIB)) or bytes(size)
    event = b'{"type":"t","key":"%06d","value":"%b","headers":{"operation":"insert"}}'
    padding = b"x" * (MESSAGE_BYTES - 1 - len(event % (0, b"")))
    return b"[%b]" % b",".join(event % (key % 1000, padding) for key in range(size // MESSAGE_BYTES - 1))


@cache
def build_gzipped_body(content_type: str, size: int) -> bytes:
    return gzip.compress(build_body(content_type, size), compresslevel=1)


class Client:
    """One sequence of requests on a family of forks."""

    def __init__(
        self, access: Access, http: httpx.AsyncClient, stub: Any, content_type: str, rng: Random, report: Report
    ) -> None:
        self._access = access
        self._http = http
        self._stub = stub
        self._content_type = content_type
        self._rng = rng
        self._report = report
        self._streams: list[Stream] = []

    async def build_chain(self) -> None:
        """Build a deep chain in which each fork inherits a part of one append of its source."""
        large_levels = self._rng.sample(range(CHAIN_DEPTH), LARGE_APPENDS_PER_CHAIN)
        stream = await self._create(None)
        for level in range(CHAIN_DEPTH):
            size = MAX_APPEND_BYTES if level in large_levels else self._rng.choice(SMALL_SIZES)
            stream = await self._append_and_fork(stream, size)
        await self._append(stream, MAX_APPEND_BYTES)

    async def step(self) -> None:
        """Send the next write or burst of reads. Half of them go to the deepest fork."""
        rng = self._rng
        stream = rng.choice([rng.choice(self._streams), max(self._streams, key=lambda stream: stream.depth)])
        size = rng.choice(SMALL_SIZES + LARGE_SIZES)
        action = rng.random()
        if action < 0.1:
            await self._append(stream, size)
        elif action < 0.2 and stream.depth < MAX_FORK_DEPTH - 1:
            await self._append_and_fork(stream, size)
        elif action < 0.25 and stream.depth < MAX_FORK_DEPTH - 1:
            await self._create(stream, rng.choice(stream.offsets))
        elif action < 0.3 and stream.depth < CHAIN_DEPTH:
            self._streams.remove(stream)
            await self._write_http("DELETE", stream.path, {})
        elif action < 0.35:
            await asyncio.gather(*(self._abandon_upload(stream, size) for _ in range(rng.choice(BURST_SIZES[:3]))))
        else:
            await self._read_burst(stream)

    # ---------------------------------------------------------------------------------------------------------- writes

    async def _append_and_fork(self, source: Stream, size: int) -> Stream:
        await self._append(source, size)
        units = size if self._content_type == BINARY else size // MESSAGE_BYTES - 1
        sub_offset = self._rng.choice([1, 1, 2, self._rng.randint(1, min(units, 50_000))])
        return await self._create(source, source.offsets[-2], sub_offset)

    async def _create(self, source: Stream | None, offset: str = "", sub_offset: int = 0) -> Stream:
        # The random name selects the shard, so a chain has links both within and between shards.
        path = f"{self._access.tenant}/{self._rng.randbytes(8).hex()}"
        if self._rng.random() < 0.5:
            fork = pb.Fork(source=source.path, offset=offset, sub_offset=sub_offset) if source else None
            tail = await self._write_grpc(
                "Create", pb.CreateRequest(path=path, content_type=self._content_type, fork=fork)
            )
        else:
            headers = {}
            if source is not None:
                headers["stream-forked-from"] = f"/v1/stream/{source.path}"
                headers |= {"stream-fork-offset": offset, "stream-fork-sub-offset": str(sub_offset)}
            tail = await self._write_http("PUT", path, headers)
        inherited = source.offsets[: source.offsets.index(offset) + 1] if source else []
        stream = Stream(path, list(dict.fromkeys([*inherited, tail])), source.depth + 1 if source else 0)
        self._streams.append(stream)
        return stream

    async def _append(self, stream: Stream, size: int) -> None:
        body = build_body(self._content_type, size)
        match self._rng.choice(["grpc", "http", "gzip"]):
            case "grpc":
                request = pb.AppendRequest(path=stream.path, content_type=self._content_type, body=body)
                tail = await self._write_grpc("Append", request)
            case "http":
                tail = await self._write_http("POST", stream.path, {}, body)
            case _:
                body = build_gzipped_body(self._content_type, size)
                tail = await self._write_http("POST", stream.path, {"content-encoding": "gzip"}, body)
        stream.offsets.append(tail)

    async def _write_http(self, method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> str:
        async def attempt() -> tuple[str, str]:
            all_headers = {"content-type": self._content_type, **headers}
            response = await self._http.request(method, path, headers=all_headers, content=body)
            return _describe_status(response.status_code, response.content), response.headers.get(
                "stream-next-offset", ""
            )

        return await self._write(method, attempt)

    async def _write_grpc(self, method: str, request: object) -> str:
        async def attempt() -> tuple[str, str]:
            try:
                return OK, (await getattr(self._stub, method)(request, metadata=self._access.metadata)).next_offset
            except grpc.aio.AioRpcError as error:
                return _describe_rpc_error(error), ""

        return await self._write(method, attempt)

    async def _write(self, kind: str, attempt: Callable[[], Awaitable[tuple[str, str]]]) -> str:
        """Repeat a write while the server is overloaded, and return the new tail offset."""
        try:
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                while (outcome := await attempt())[0] == OVERLOADED:
                    self._report.results[kind, OVERLOADED] += 1
                    await asyncio.sleep(RETRY_DELAY_S)
        except (TimeoutError, httpx.TransportError) as error:
            outcome = repr(error), ""
        self._report.results[kind, outcome[0]] += 1
        if outcome[0] != OK:
            raise WriteFailed
        return outcome[1]

    async def _abandon_upload(self, stream: Stream, size: int) -> None:
        headers = {"content-type": self._content_type, "content-length": str(size)}
        body = memoryview(build_body(self._content_type, size))[: size // 2]
        result = await self._exchange(f"POST /v1/stream/{stream.path}", headers, body, patience_s=0.5, stalls=True)
        self._report.results["upload", result] += 1

    # ----------------------------------------------------------------------------------------------------------- reads

    async def _read_burst(self, stream: Stream) -> None:
        """Send concurrent reads of one kind. They are identical, or differ so that the server cannot share the work."""
        rng = self._rng
        kind = rng.choice(HTTP_READS + HTTP_READS[:4] + GRPC_READS + GRPC_READS[:2])
        count = rng.choice(BURST_SIZES)
        read = partial(self._read_http if kind in HTTP_READS else self._read_grpc, kind, stream.path)
        patience_s = rng.choice(PATIENCES_S)
        stalls = rng.random() < 0.3
        coding = rng.choice(["identity", "identity", "gzip", "zstd"])
        selections = [self._select(stream, is_live=kind in ("long-poll", "sse", "Follow")) for _ in range(count)]
        if rng.random() < 0.3:
            selections = selections[:1] * count
        description = (
            f"{count} x {kind}, {self._content_type}, depth {stream.depth}, {coding}, {patience_s=}, {stalls=}"
        )
        self._report.bursts.append((time.monotonic(), description))
        for result in await asyncio.gather(*(read(each, coding, patience_s, stalls=stalls) for each in selections)):
            self._report.results[kind, result] += 1

    def _select(self, stream: Stream, *, is_live: bool) -> dict[str, Any]:
        """Return the parameters that select a part of a stream."""
        rng = self._rng
        offset = rng.choice(stream.offsets)
        count = rng.choice([1, 100, rng.randint(1, 10_000)])
        selections: list[dict[str, Any]] = [
            *({"offset": start} for start in ("-1", "-1", "now", offset, stream.offsets[-2:][0])),
            {"offset": offset, "limit": count},
            {"tail": count},
            {"since": 0},
        ]
        return rng.choice(selections if is_live else [*selections, {"tail": count, "before": offset}])

    async def _read_http(
        self, kind: str, path: str, selection: Mapping[str, Any], coding: str, patience_s: float, *, stalls: bool
    ) -> str:
        query = {name: "2020-01-01T00:00:00Z" if name == "since" else value for name, value in selection.items()}
        match kind:
            case "page":
                query["paged"] = "true"
            case "long-poll" | "sse":
                query["live"] = kind
            case "state view" if self._content_type == JSON:
                query = {"view": "state"}
            case "list":
                path = ""
                query = {"prefix": f"{self._access.tenant}/", "limit": 1000}
        line = f"{'HEAD' if kind == 'head' else 'GET'} /v1/stream/{path}?{urlencode(query)}"
        result = await self._exchange(line, {"accept-encoding": coding}, b"", patience_s=patience_s, stalls=stalls)
        # The view is limited to streams with a short history.
        return OK if kind == "state view" and result.startswith("413") else result

    async def _exchange(
        self, line: str, headers: Mapping[str, str], body: bytes | memoryview, *, patience_s: float, stalls: bool
    ) -> str:
        """Send a request on a new connection, and disconnect after ``patience_s`` at the latest."""
        fields = {"host": "h", "connection": "close", "authorization": self._access.bearer, **headers}
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        reader, writer = await asyncio.open_connection(LOOPBACK, self._access.http_port)
        result = DISCONNECTED
        # Under pressure, the server may close the connections of slow clients.
        with contextlib.suppress(TimeoutError, ConnectionError, asyncio.IncompleteReadError):
            writer.write(f"{line} HTTP/1.1\r\n{head}\r\n".encode())
            async with asyncio.timeout(patience_s):
                for start in range(0, len(body), MIB):
                    writer.write(body[start : start + MIB])
                    await writer.drain()
                status = int((await reader.readuntil(b"\r\n\r\n"))[9:12])
                result = _describe_status(status, await reader.read(KIB) if status >= 400 else b"")
                if stalls:
                    await asyncio.Event().wait()
                while await reader.read(MIB):
                    pass
        writer.transport.abort()
        return result

    async def _read_grpc(
        self, kind: str, path: str, selection: Mapping[str, Any], _coding: str, patience_s: float, *, stalls: bool
    ) -> str:
        fields = {
            "since_ms" if name == "since" else name: value for name, value in {"offset": "-1", **selection}.items()
        }
        request: object
        match kind:
            case "Read":
                request = pb.ReadRequest(path=path, **fields)
            case "Follow":
                start = pb.FollowStart(path=path, window_bytes=MAX_APPEND_BYTES, **fields)
                request = iter([pb.FollowRequestBatch(requests=[pb.FollowRequest(read_id=1, start=start)])])
            case "Head":
                request = pb.HeadRequest(path=path)
            case _:
                request = pb.ListRequest(prefix=f"{self._access.tenant}/", limit=1000)
        call = getattr(self._stub, kind)(request, metadata=self._access.metadata)
        result = DISCONNECTED
        try:
            async with asyncio.timeout(patience_s):
                if kind != "Follow":
                    await call
                    return OK
                async for batch in call:
                    error = batch.responses[0].error
                    if error.code:
                        return OVERLOADED if error.code == pb.Error.OVERLOADED else error.message
                    result = OK
                    if stalls:
                        await asyncio.Event().wait()
        except TimeoutError:
            pass
        except grpc.aio.AioRpcError as error:
            return _describe_rpc_error(error)
        finally:
            call.cancel()
        return result


def _describe_status(status: int, body: bytes) -> str:
    return OK if status < 400 else OVERLOADED if status == 429 else f"{status} {body[:200].decode(errors='replace')}"


def _describe_rpc_error(error: grpc.aio.AioRpcError) -> str:
    is_overloaded = error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    return OVERLOADED if is_overloaded else f"{error.code().name} {(error.details() or '')[:200]}"


async def run_workload(access: Access, seed: int, duration_s: float) -> Report:
    """Run four concurrent clients. Each builds its chain of forks, and then takes steps for ``duration_s``."""
    report = Report()
    loop = asyncio.get_running_loop()

    async def run_client(number: int, content_type: str) -> None:
        headers = dict(access.metadata)
        async with (
            httpx.AsyncClient(base_url=access.streams_url, headers=headers, timeout=None, trust_env=False) as http,
            grpc.aio.insecure_channel(access.grpc_target, CHANNEL_OPTIONS) as channel,
        ):
            client = Client(access, http, StreamsStub(channel), content_type, Random(f"{seed}/{number}"), report)
            with contextlib.suppress(WriteFailed):  # The report has the cause.
                await client.build_chain()
                deadline_s = loop.time() + duration_s
                while loop.time() < deadline_s:
                    await client.step()

    await asyncio.gather(*map(run_client, range(4), (JSON, BINARY) * 2, strict=True))
    return report
