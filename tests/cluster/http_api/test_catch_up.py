"""Catch-up reads that span pages: their extent, encoding and failures, on a node and through a gateway."""

import asyncio
import contextlib
import json
import zlib
from collections.abc import AsyncIterator
from dataclasses import replace
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from durable_streams_cluster.auth import revocation
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.revocation import GRACE_PERIOD_S
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.http_api.extensions import ResponseAborted
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.auth.factories import STATIC_TOKEN
from tests.cluster.auth.test_revocation import make_authenticator
from tests.cluster.features.state import test_compactor as state
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.http_server.harness import serving
from tests.cluster.service.test_inherited import build_chain
from tests.regression.http_helpers import close, get, head, response_offset, summarize
from tests.support import asgi
from tests.support.http_stack import http_app
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import SimulatedClock, append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

LIMITS = Limits(max_read_bytes=25, backpressure_read_bytes=10, max_catch_up_bytes=200)
APPENDS = [b"%09d," % number for number in range(12)]
CONTENT = b"".join(APPENDS)
JSON = "application/json"


@contextlib.asynccontextmanager
async def serving_stream(role: str = "node", bodies: list[bytes] = APPENDS) -> AsyncIterator[Any]:
    """Yield a node or a gateway that serves the text stream ``s``."""
    world = await start_node(limits=LIMITS)
    await world.streams.submit(create("s"))
    await asyncio.gather(*(world.streams.submit(append("s", body)) for body in bodies))
    if role == "node":
        yield world
    else:
        async with contextlib.aclosing(GatewayFixture(world)) as gateway:
            yield gateway


async def start_stalled(app: Any, path: str = "s", headers: str = "") -> asgi.Exchange:
    """Start a read whose client accepts nothing yet. The server has then fixed the end of the response."""
    exchange = asgi.parse(f"GET /v1/stream/{path}?offset=-1{headers}")
    exchange.paused = True
    exchange.start(app)
    await asyncio.sleep(0.1)
    return exchange


def gunzip_first_member(body: bytes) -> bytes:
    decoder = zlib.decompressobj(wbits=31)
    content = decoder.decompress(body)
    assert (decoder.eof, decoder.unused_data) == (True, b"")
    return content


@pytest.mark.parametrize("role", ["node", "gateway"])
@pytest.mark.parametrize("query", ["offset=-1", "live=false", "paged=false", "tail=100", "since=1970-01-01T00:00:00Z"])
async def test_response_reaches_tail_one_page_at_a_time(role: str, query: str) -> None:
    async with serving_stream(role) as server:
        await close(server, "s")
        response = await get(server, "s", query)
        assert summarize(response) == (200, CONTENT, True)
        assert response.header(b"stream-up-to-date") == b"true"
        assert response_offset(response) == response_offset(await head(server, "s"))
        assert max(map(len, response.response_chunks)) <= LIMITS.max_read_bytes


@pytest.mark.parametrize("query", ["paged=true", "limit=100"])
async def test_paged_read_returns_one_page(query: str) -> None:
    async with serving_stream() as server:
        response = await get(server, "s", query)
        assert (response.body, response.header(b"stream-up-to-date")) == (CONTENT[:20], None)


@pytest.mark.parametrize("role", ["node", "gateway"])
@pytest.mark.parametrize(("append_bytes", "sizes"), [(10, [200, 100]), (30, [210, 90]), (150, [300]), (300, [300])])
@pytest.mark.parametrize("unsent_bytes", [0, LIMITS.max_unsent_bytes // 2], ids=["idle", "under pressure"])
async def test_response_ends_with_append_that_reaches_limit(
    role: str, append_bytes: int, sizes: list[int], unsent_bytes: int
) -> None:
    bodies = [bytes([65 + number]) * append_bytes for number in range(300 // append_bytes)]
    async with serving_stream(role, bodies) as server:
        server.app.budget.unsent_bytes += unsent_bytes
        responses = [await get(server, "s")]
        while not responses[-1].header(b"stream-up-to-date"):
            responses.append(await get(server, "s", f"offset={response_offset(responses[-1])}"))
        assert [len(response.body) for response in responses] == sizes
        assert b"".join(response.body for response in responses) == b"".join(bodies)
        server.app.budget.unsent_bytes -= unsent_bytes


async def test_limit_may_fall_into_data_on_another_shard() -> None:
    async with running_shards(2) as deployment:
        *_, path = await build_chain(deployment, (0, APPENDS), (1, APPENDS))
        node = deployment.shards[1]
        limits = replace(LIMITS, max_catch_up_bytes=55)
        server: Any = SimpleNamespace(app=http_app(node.local, limits, SimulatedClock(), Metrics()))
        server.app.budget.unsent_bytes = limits.max_unsent_bytes // 2
        first = await get(server, path)
        assert first.body == CONTENT[:60]
        assert (await get(server, path, f"offset={response_offset(first)}")).body == CONTENT[60:]


async def test_fork_includes_inherited_data() -> None:
    async with serving_stream() as server:
        await server.streams.submit(create("fork", fork=Fork("s", None, 0)))
        await server.streams.submit(append("fork", b"own"))
        assert (await get(server, "fork")).body == CONTENT + b"own"


@pytest.mark.loop("asyncio", timeout_s=10)
@pytest.mark.parametrize("coding", ["identity", "gzip", "zstd, gzip", "zstd"])
@pytest.mark.parametrize("text", ["a" * 500, Random(1).randbytes(9).hex()], ids=["compressible", "incompressible"])
async def test_json_pages_form_one_array_with_event_offsets(coding: str, text: str) -> None:
    world = await start_node(limits=Limits(max_read_bytes=100))
    await world.streams.submit(Create("s", JSON, None, None, False, b"", None))
    for number in range(5):
        event = {"key": number, "value": text, "headers": {"operation": "insert"}}
        await world.streams.submit(Append("s", JSON, json.dumps(event).encode(), False, None, None))
    for _ in ("compressed now", "cached"):
        response = await get(world, "s", "offset=-1", f"accept-encoding: {coding}")
        assert response.header(b"content-encoding") == (b"gzip" if "gzip" in coding else None)
        events = json.loads(gunzip_first_member(response.body) if "gzip" in coding else response.body)
        assert [(event["key"], event["value"]) for event in events] == [(number, text) for number in range(5)]
        assert events[-1]["headers"]["offset"] == response_offset(response)


async def test_etag_covers_whole_response() -> None:
    async with serving_stream() as server:
        condition = f"if-none-match: {((await get(server, 's')).header(b'etag') or b'').decode()}"
        assert (await get(server, "s", "offset=-1", condition)).status == 304
        assert (await get(server, "s", "paged=true", condition)).status == 200
        await server.streams.submit(append("s"))
        assert (await get(server, "s", "offset=-1", condition)).body == CONTENT + b"x"


@pytest.mark.parametrize("role", ["node", "gateway"])
async def test_response_excludes_later_appends(role: str) -> None:
    async with serving_stream(role, APPENDS[:5]) as server:
        response = await start_stalled(server.app)
        await server.streams.submit(append("s", b"later"))
        response.resume_reading()
        await response.finish()
        assert response.body == CONTENT[:50]
        assert (await get(server, "s", f"offset={response_offset(response)}")).body == b"later"


@pytest.mark.parametrize("recovers", [True, False])
async def test_large_append_waits_for_response_budget(recovers: bool) -> None:
    async with serving_stream(bodies=[b"small", b"x" * 100]) as server:
        server.app.budget.unsent_bytes = LIMITS.max_unsent_bytes
        response = await start_stalled(server.app)
        response.resume_reading()
        await asyncio.sleep(LIMITS.write_timeout_s / 2)
        assert (response.body, response.done) == (b"small", False)
        if recovers:
            server.app.budget.unsent_bytes = 0
        with contextlib.nullcontext() if recovers else pytest.raises(ResponseAborted):
            await response.finish()
        assert (response.ended, len(response.body)) == (recovers, 105 if recovers else 5)
        assert server.metrics.limit_registry.rejections[Limit.RESPONSE_BYTES] == (0 if recovers else 1)
        server.app.budget.unsent_bytes = 0


async def test_response_continues_after_brief_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("no leader")

    async with serving_stream() as server:
        response = await start_stalled(server.app)
        with monkeypatch.context() as patch:
            patch.setattr(server.streams, "read", fail)
            response.resume_reading()
            await asyncio.sleep(2)
        await response.finish()
        assert response.body == CONTENT


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_aborts_if_stream_is_deleted(is_recreated: bool) -> None:
    async with serving_stream() as server:
        response = await start_stalled(server.app)
        await server.streams.submit(Delete("s"))
        if is_recreated:
            await server.streams.submit(Create("s", "text/plain", None, None, False, CONTENT, None))
        response.resume_reading()
        with pytest.raises(ResponseAborted):
            await response.finish()
        assert not response.ended


async def test_aborts_if_access_is_revoked() -> None:
    async with serving_stream() as server:
        await server.streams.submit(create("billing/1", fork=Fork("s", None, 0)))
        authenticator = make_authenticator(server.clock)
        app = http_app(server.streams, LIMITS, server.clock, server.metrics, authenticator=authenticator)
        response = await start_stalled(app, "billing/1", f"\nauthorization: Bearer {STATIC_TOKEN}")
        authenticator.set_policy(parse(""))
        await asyncio.sleep(GRACE_PERIOD_S + 0.1)
        with pytest.raises(ResponseAborted):
            await response.finish()


@pytest.mark.loop("uvloop", timeout_s=10)
@pytest.mark.parametrize("role", ["node", "gateway"])
@pytest.mark.parametrize("completed_reads", [0, 3], ids=["before the head", "during the body"])
@pytest.mark.parametrize("cause", ["disconnect", "revocation"])
async def test_fast_path_cancels_the_read_on_the_node(
    role: str, completed_reads: int, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = asyncio.Event()
    cancelled = asyncio.Event()
    reads = count()
    read = LocalStreamService.read

    async def read_or_hang(*args: Any, **options: Any) -> Any:
        if next(reads) < completed_reads:
            return await read(*args, **options)
        started.set()
        try:
            return await asyncio.Future()
        finally:
            cancelled.set()

    async with serving_stream(role) as server:
        await server.streams.submit(create("billing/1", fork=Fork("s", None, 0)))
        monkeypatch.setattr(revocation, "GRACE_PERIOD_S", 0)
        monkeypatch.setattr(LocalStreamService, "read_nowait", lambda *_: None)
        monkeypatch.setattr(LocalStreamService, "read", read_or_hang)
        clock = SimulatedClock()
        authenticator = make_authenticator(clock)
        await authenticator.authenticate(Credentials(STATIC_TOKEN))  # The fast path needs a cached principal.
        app = http_app(server.streams, LIMITS, clock, Metrics(), authenticator=authenticator)
        async with serving(app, LIMITS) as listener:
            client = await listener.connect()
            head = f"GET /v1/stream/billing/1 HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {STATIC_TOKEN}\r\n\r\n"
            client.send(head.encode())
            await started.wait()
            assert not listener.server.state.tasks, "the request must take the fast path"
            if cause == "disconnect":
                client.writer.close()
            else:
                authenticator.set_policy(parse(""))
                if completed_reads:
                    assert not (await client.reader.read()).endswith(b"0\r\n\r\n")
                else:
                    assert await client.status() == 401
            await cancelled.wait()


@pytest.mark.parametrize("is_compacted_again", [False, True])
async def test_compacted_prefix_does_not_count_against_limit(is_compacted_again: bool) -> None:
    async def write(keys: range) -> None:
        for key in keys:
            event = {"type": "t", "key": str(key % 3), "value": key, "headers": {"operation": "upsert"}}
            await world.streams.submit(state.json_append(json.dumps(event).encode()))

    async with state.running_compactor() as world:
        await write(range(100))
        await state.compact(world)
        limits = replace(LIMITS, backpressure_read_bytes=100)
        app = http_app(world.streams, limits, world.clock, world.metrics)
        app.budget.unsent_bytes = limits.max_unsent_bytes // 2
        response = await start_stalled(app, state.PATH)
        app.budget.unsent_bytes = 0
        await write(range(100, 200))
        if is_compacted_again:
            await state.compact(world)
        response.resume_reading()
        with pytest.raises(ResponseAborted) if is_compacted_again else contextlib.nullcontext():
            await response.finish()
        if not is_compacted_again:
            assert [event["value"] for event in json.loads(response.body)][-3:] == [97, 98, 99]
            assert response.header(b"stream-up-to-date") == b"true"


@pytest.mark.loop("uvloop", timeout_s=10)
@pytest.mark.parametrize("version", ["1.1", "1.0"])
async def test_client_of_fast_path_can_tell_complete_from_aborted_response(
    version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = f"GET /v1/stream/s HTTP/{version}\r\nhost: a\r\nconnection: close\r\n\r\n".encode()
    async with serving_stream() as server, serving(server.app, LIMITS) as listener:
        client = await listener.connect()
        client.send(request)
        assert (await client.reader.read()).endswith(CONTENT if version == "1.0" else b"11,\r\n0\r\n\r\n")
        read = server.streams.read

        async def delete_after_read(*args: Any, **options: Any) -> Any:
            page = await read(*args, **options)
            await server.streams.submit(Delete("s"))
            await settle()
            return page

        monkeypatch.setattr(server.streams, "read", delete_after_read)
        client = await listener.connect()
        client.send(request)
        if version == "1.0":
            with pytest.raises(ConnectionResetError):
                await client.reader.read()
        else:
            assert (await client.reader.read()).endswith(CONTENT[:20] + b"\r\n")
