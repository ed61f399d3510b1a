"""Compressed responses: their headers, their cache on the page, and their share of the response budget."""

import asyncio
import gzip
import json
import threading
from random import Random

import httpx
import pytest

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.http_api import codings
from durable_streams_cluster.http_api.codings import Selection
from durable_streams_cluster.http_api.compressor import ResponseCompressor
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.resources.backpressure import ResponseBudget
from tests.cluster.http_api.test_fast_path_read import get, page, round_trip, serve_fast_path
from tests.cluster.http_api.test_protocol_scripts import build_app
from tests.cluster.http_server.harness import wait_until
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

TEXT = b"token " * 1000
NOISE = Random(1).randbytes(4 * KIB)
GZIP = Selection("gzip", is_required=False)
DECOMPRESS = {"gzip": gzip.decompress, "zstd": codings.zstd.decompress}  # type: ignore[attr-defined]


@pytest.fixture
def compressions(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The coding of each compression. Each must run outside the event loop's thread."""
    calls: list[str] = []
    compress = codings.compress

    def record(body: bytes, selection: Selection) -> bytes | None:
        assert threading.current_thread() is not threading.main_thread()
        calls.append(selection.coding)
        return compress(body, selection)

    monkeypatch.setattr(codings, "compress", record)
    return calls


@pytest.mark.parametrize("is_synchronous", [True, False])
async def test_each_coding_has_its_own_etag_and_is_compressed_once(
    is_synchronous: bool, compressions: list[str]
) -> None:
    async with serve_fast_path() as world:
        world.streams.result = page(TEXT, TEXT)
        world.streams.is_synchronous = is_synchronous
        client = await world.connect()
        tags: list[str] = []
        for coding in ("identity", "gzip", "zstd"):
            accept = f"accept-encoding: {coding}\r\n"
            for conditions in ("", f'if-none-match: "other", {", ".join(tags)}\r\n'):
                status, headers, body = await round_trip(client, get(extra_headers=accept + conditions))
                assert (status, headers["vary"]) == (200, "accept-encoding")
                assert headers.get("content-encoding", "identity") == coding
                assert DECOMPRESS.get(coding, bytes)(body) == 2 * TEXT
            tags.append(headers["etag"])
            assert tags[-1].startswith("W/") == (coding != "identity")
            conditions = f"if-none-match: {tags[-1]}\r\ncookie: a=b\r\n"
            status, headers, _ = await round_trip(client, get(extra_headers=accept + conditions))
            assert (status, headers["etag"]) == (304, tags[-1])
            assert headers["vary"] == "authorization, cookie, accept-encoding"
            assert "content-encoding" not in headers
        assert compressions == ["gzip", "zstd"]


@pytest.mark.parametrize(
    ("content", "attempts"), [(b"", 0), (b"a" * 100, 0), (NOISE, 1)], ids=["empty", "small", "noise"]
)
async def test_small_or_incompressible_page_is_compressed_only_if_identity_is_refused(
    content: bytes, attempts: int, compressions: list[str]
) -> None:
    async with serve_fast_path() as world:
        world.streams.result = page(content) if content else page()
        client = await world.connect()
        for _ in range(2):
            _, headers, body = await round_trip(client, get(extra_headers="accept-encoding: gzip\r\n"))
            assert (body, headers.get("content-encoding"), headers["vary"]) == (content, None, "accept-encoding")
        assert len(compressions) == attempts
        repeated = "accept-encoding: gzip\r\naccept-encoding: identity;q=0\r\n"
        _, headers, body = await round_trip(client, get(extra_headers=repeated))
        assert (gzip.decompress(body), headers["content-encoding"]) == (content, "gzip")
        status, _, body = await round_trip(client, get(extra_headers="accept-encoding: *;q=0\r\n"))
        assert (status, json.loads(body)["error"]["code"]) == (406, "not_acceptable")


async def test_concurrent_readers_share_one_compression_even_if_the_first_is_cancelled(compressions: list[str]) -> None:
    budget = ResponseBudget(Limits())
    shared = page(TEXT)
    compressor = ResponseCompressor(budget)
    first, *others = (
        asyncio.ensure_future(compressor.compress(Response(200, [], TEXT), GZIP, shared)) for _ in range(3)
    )
    await wait_until(lambda: budget.unsent_bytes == len(TEXT))
    first.cancel()
    assert [gzip.decompress(response.body) for response in await asyncio.gather(*others)] == [TEXT, TEXT]
    assert (compressions, budget.unsent_bytes) == (["gzip"], 0)


async def test_rejects_compression_beyond_the_response_budget() -> None:
    compressor = ResponseCompressor(ResponseBudget(Limits(max_unsent_bytes=256 * KIB)))
    jobs = [compressor.compress(Response(200, [], bytes([byte]) * 100 * KIB), GZIP) for byte in range(3)]
    assert list(map(type, await asyncio.gather(*jobs, return_exceptions=True))) == [Response, Response, Overloaded]


async def test_compressed_forms_of_a_page_take_at_most_its_size() -> None:
    compressor = ResponseCompressor(ResponseBudget(Limits()))
    content = NOISE + bytes(KIB)
    shared = page(content)
    for coding in codings.CODINGS:
        response = await compressor.compress(Response(200, [], content), Selection(coding, False), shared)
        assert DECOMPRESS[coding](response.body) == content
    assert 0 < sum(map(len, shared.encoded.values())) <= shared.size


async def test_compresses_pages_listings_and_views_but_not_live_reads() -> None:
    app = build_app(await start_node())
    events = [{"type": "t", "key": str(key), "value": 1, "headers": {"operation": "insert"}} for key in range(50)]
    path = "/v1/stream/" + "s" * 1000
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://h") as client:
        await client.put(path, json=events, headers={"stream-closed": "true"})
        for target in (path, f"{path}?view=state", "/v1/stream/"):
            plain, compressed = [
                await client.get(target, headers={"accept-encoding": coding}) for coding in ("identity", "gzip")
            ]
            assert (compressed.headers["content-encoding"], compressed.content) == ("gzip", plain.content)
            assert plain.headers["vary"] == compressed.headers["vary"] == "accept-encoding"
        for mode in ("long-poll", "sse"):
            live = await client.get(f"{path}?offset=-1&live={mode}", headers={"accept-encoding": "gzip"})
            assert (live.status_code, live.headers.get("content-encoding")) == (200, None)


async def test_variants_of_a_page_are_cached_separately(compressions: list[str]) -> None:
    compressor = ResponseCompressor(ResponseBudget(Limits()))
    shared = page(TEXT)
    for variant, body in 2 * [("", TEXT), ("snapshot", TEXT[2:])]:
        response = await compressor.compress(Response(200, [], body), GZIP, shared, variant=variant)
        assert gzip.decompress(response.body) == body
    assert compressions == ["gzip", "gzip"]


async def test_openapi_description_is_compressed_once_per_coding(compressions: list[str]) -> None:
    app = build_app(await start_node())
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://h") as client:
        tags = set()
        for coding in 2 * ("identity", "gzip", "zstd"):
            accept = {"accept-encoding": coding}
            async with client.stream("GET", "/openapi.json", headers=accept) as response:
                body = b"".join([chunk async for chunk in response.aiter_raw()])
            assert response.headers.get("content-encoding", "identity") == coding
            assert json.loads(DECOMPRESS.get(coding, bytes)(body))["servers"] == [{"url": "http://h"}]
            tags.add(response.headers["etag"])
            cached = await client.get("/openapi.json", headers={**accept, "if-none-match": response.headers["etag"]})
            assert (cached.status_code, cached.headers["vary"]) == (304, "accept-encoding")
        assert (len(tags), compressions) == (3, ["gzip", "zstd"])
        assert (await client.get("/openapi.json", headers={"accept-encoding": "*;q=0"})).status_code == 406
