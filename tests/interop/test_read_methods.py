"""Every read method of both official clients returns the same data from our servers as from the reference server."""

import asyncio
import contextlib
import hashlib
import json
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import durable_streams as official
import httpx
import pytest

from durable_streams_cluster.common.limits import KIB, MIB
from tests.support import npm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, ReferenceServer, Server, running, running_server

SCRIPT = Path(__file__).with_name("read_methods.mjs")
CONTENT_TYPES = {"json": "application/json", "text": "text/plain"}
CATCH_UP_BYTES = 2 * MIB
"""The ``max-catch-up-bytes`` of ``limited_url``: two pages, to save time. The other servers have the default."""
LARGE_STREAM_BYTES = 4 * MIB
"""To save time, a larger stream is read only through the gateway, which reads from the node."""
SETTINGS = ("--long-poll-timeout", "500ms")
READ_METHODS = {"json": ("read_json", "read_json_batches"), "text": ("read_bytes", "read_text")}
ITERATORS = {"json": ("iter_json", "iter_json_batches", "iter_events"), "text": ("bytes", "iter_text", "iter_events")}
TLS = httpx.create_ssl_context()
"""Shared by all clients, because loading the CAs takes longer than most reads."""
NIGHTLY = pytest.mark.nightly(part="interop")
SHAPES = [
    pytest.param("text", 3, 10, id="tiny", marks=NIGHTLY),
    pytest.param("json", 7, 10 * KIB, id="above the page size under load", marks=NIGHTLY),
    pytest.param("text", 16, 64 * KIB, id="exactly one page", marks=NIGHTLY),
    pytest.param("json", 12, 100_000, id="above one page"),
    pytest.param("text", 2, MIB + 1, id="appends above one page", marks=NIGHTLY),
    pytest.param("json", 2, 8 * MIB + 1, id="above the append limit in total", marks=NIGHTLY),
]

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def node() -> Iterator[Server]:
    with running_server(*SETTINGS) as server:
        yield server


@pytest.fixture(scope="module")
def urls(node: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    gateway = GatewayServer(tmp_path_factory.mktemp("gateway"), [f"{LOOPBACK}:{node.ports['grpc']}"], SETTINGS)
    with running(gateway), running(ReferenceServer(tmp_path_factory.mktemp("reference"), durable=False)) as reference:
        yield {"reference": reference.url, "node": node.url, "gateway": gateway.url}


@pytest.fixture(scope="module")
def limited_url(node: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    settings = (*SETTINGS, "--max-catch-up-bytes", str(CATCH_UP_BYTES))
    gateway = GatewayServer(tmp_path_factory.mktemp("limited"), [f"{LOOPBACK}:{node.ports['grpc']}"], settings)
    with running(gateway):
        yield gateway.url


def make_appends(kind: str, count: int, size: int) -> list[bytes]:
    """Return appends of ``size`` bytes or the minimum. The last one is marked, so that live readers can stop there."""
    if kind == "text":
        return [(b"%d" % n).ljust(size - 1, b"x") + (b"$" if n == count - 1 else b";") for n in range(count)]
    heads = [b'{"n":%d,"last":%d,"text":"' % (n, n == count - 1) for n in range(count)]
    return [head.ljust(size - 2, b"x") + b'"}' for head in heads]


@contextlib.contextmanager
def stored(base_url: str, kind: str, appends: list[bytes]) -> Iterator[tuple[str, str]]:
    """Yield the URL and the tail offset of a new stream."""
    url = f"{base_url}/v1/stream/{uuid.uuid4().hex}"
    with httpx.Client(verify=TLS, headers={"content-type": CONTENT_TYPES[kind]}, timeout=60) as http:
        response = http.put(url).raise_for_status()
        for body in appends:
            response = http.post(url, content=body).raise_for_status()
        yield url, response.headers["stream-next-offset"]
        http.delete(url).raise_for_status()


def flatten(item: Any) -> list[Any]:
    """Return the JSON messages or byte strings in any result of the Python client."""
    if isinstance(item, official.StreamEvent):
        return flatten(item.data)
    if isinstance(item, list):
        return [part for element in item for part in flatten(element)]
    return [item.encode() if isinstance(item, str) else item]


def is_complete(parts: list[Any]) -> bool:
    return bool(parts) and bool(parts[-1].endswith(b"$") if isinstance(parts[-1], bytes) else parts[-1]["last"])


def digest(kind: str, parts: list[Any]) -> str:
    data = json.dumps(parts, separators=(",", ":")).encode() if kind == "json" else b"".join(parts)
    return hashlib.sha256(data).hexdigest()


def expected_digest(kind: str, appends: list[bytes]) -> str:
    return digest(kind, [json.loads(body) for body in appends] if kind == "json" else appends)


def python_reads(kind: str) -> Iterator[tuple[str, Any]]:
    """Yield each combination of a method and a live mode that the Python client supports."""
    for live in (False, "auto", "long-poll", "sse"):
        for method in (*READ_METHODS[kind], *ITERATORS[kind]):
            if live != "sse" or method.startswith("iter_"):
                yield method, live


def call(response: Any, method: str, kind: str) -> Any:
    if method == "bytes":
        return response
    return response.iter_events(kind) if method == "iter_events" else getattr(response, method)()


def read_blocking(url: str, kind: str, method: str, live: Any) -> str:
    parts: list[Any] = []
    with (
        httpx.Client(verify=TLS, timeout=60) as http,
        official.stream(url, offset="-1", live=live, client=http) as response,
    ):
        result = call(response, method, kind)
        for item in [result] if method.startswith("read_") else result:
            parts += flatten(item)
            if live and is_complete(parts):
                break
    return digest(kind, parts)


async def read_async(url: str, kind: str, method: str, live: Any) -> str:
    parts: list[Any] = []
    async with (
        httpx.AsyncClient(verify=TLS, timeout=60) as http,
        official.astream(url, offset="-1", live=live, client=http) as response,
    ):
        result = call(response, method, kind)
        if method.startswith("read_"):
            return digest(kind, flatten(await result))
        items: AsyncIterator[Any] = result
        async for item in items:
            parts += flatten(item)
            if live and is_complete(parts):
                break
    return digest(kind, parts)


def read_with_every_method(url: str, kind: str, tail: str, *, size_bytes: int) -> dict[str, str]:
    """Return the digest of each method's result for a stream of ``size_bytes``."""
    digests: dict[str, str] = json.loads(npm.run_script(SCRIPT, [url, kind, tail]).splitlines()[-1])
    for method, live in python_reads(kind):
        if live == "sse" and size_bytes > LARGE_STREAM_BYTES:
            continue  # The client's SSE parser needs quadratic time for a long line.
        digests[f"{method} live={live}"] = read_blocking(url, kind, method, live)
        digests[f"async {method} live={live}"] = asyncio.run(read_async(url, kind, method, live))
    return digests


@pytest.mark.parametrize(("kind", "count", "size"), SHAPES)
def test_every_method_returns_whole_stream(urls: dict[str, str], kind: str, count: int, size: int) -> None:
    appends = make_appends(kind, count, size)
    expected = expected_digest(kind, appends)
    for name in ["gateway"] if count * size > LARGE_STREAM_BYTES else urls:
        with stored(urls[name], kind, appends) as (url, tail):
            digests = read_with_every_method(url, kind, tail, size_bytes=count * size)
        assert [method for method, found in digests.items() if found != expected] == [], name


@NIGHTLY
@pytest.mark.parametrize(("kind", "extra_appends"), [("json", 0), ("json", 1), ("text", 1)])
def test_only_documented_methods_stop_at_catch_up_limit(limited_url: str, kind: str, extra_appends: int) -> None:
    appends = make_appends(kind, CATCH_UP_BYTES // MIB + extra_appends, MIB)
    whole = expected_digest(kind, appends)
    first_response = expected_digest(kind, appends[: CATCH_UP_BYTES // MIB])
    with stored(limited_url, kind, appends) as (url, tail):
        digests = read_with_every_method(url, kind, tail, size_bytes=len(appends) * MIB)
    for method, found in digests.items():
        reads_one_response = method.endswith("live=false") or ("read_" in method and method.endswith("live=False"))
        assert found == (first_response if reads_one_response else whole), method
