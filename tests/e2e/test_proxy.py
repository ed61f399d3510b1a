"""Tests of the durable proxy on three nodes and a gateway: node failure, aborts and 1,000 concurrent responses."""

import asyncio
import contextlib
import importlib
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import aiohttp
import httpx2
import pytest
import yarl

from durable_streams_client.ai import DurableTransport
from durable_streams_cluster.features.proxy.metadata import LEASE
from tests.e2e.three_nodes import three_node_cluster
from tests.support.fake_llm import FakeLlm, expected_body, raw_response, running_llm
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="e2e")

SECRET = "a-secret-for-these-tests"
FAILURE_DETECTION_S = 10.0
"""Maximum time from a process's failure until readers learn that the response it was storing has ended."""
TEXT = "".join(f"t{number} " for number in range(50))
CONCURRENT_RESPONSES = 1000
MAX_GROWTH_MIB = 200
"""Maximum growth of a node's resident memory during the concurrent responses."""


def proxy_environment(routes: str) -> dict[str, str]:
    return {
        "DURABLE_STREAMS_PROXY_SECRET": SECRET,
        "DURABLE_STREAMS_PROXY_ALLOW": f"http://{LOOPBACK}:*",
        "DURABLE_STREAMS_PROXY_ROUTES": f"model={routes}",
    }


class ProxyNode(Server):
    """A node with the proxy enabled."""

    routes = ""

    def environment(self) -> dict[str, str]:
        return super().environment() | proxy_environment(self.routes)


class ProxyGateway(GatewayServer):
    """A gateway with the proxy enabled."""

    routes = ""

    def environment(self) -> dict[str, str]:
        return super().environment() | proxy_environment(self.routes)


@contextlib.asynccontextmanager
async def enter_in_thread[T](manager: contextlib.AbstractContextManager[T]) -> AsyncIterator[T]:
    """Enter and exit a blocking context manager in a thread, so that the event loop keeps running."""
    value = await asyncio.to_thread(manager.__enter__)
    try:
        yield value
    finally:
        await asyncio.to_thread(manager.__exit__, *sys.exc_info())


@contextlib.asynccontextmanager
async def proxy_cluster(
    directory: Path, upstream: FakeLlm
) -> AsyncIterator[tuple[dict[str, Server], aiohttp.ClientSession]]:
    nodes: dict[str, Server] = {}
    for name in ("n1", "n2", "n3"):
        node = ProxyNode(directory / name)
        node.routes = upstream.url
        nodes[name] = node
    connector = aiohttp.TCPConnector(limit=0)
    async with (
        aiohttp.ClientSession(connector=connector) as client,
        enter_in_thread(three_node_cluster(directory, nodes)) as servers,
    ):
        yield servers, client


async def start_request(client: aiohttp.ClientSession, server: Server, url: str) -> str:
    """Start a proxied request and return the path and query of its response stream."""
    headers = {"upstream-url": url, "upstream-method": "POST"}
    async with client.post(f"{server.url}/v1/proxy?secret={SECRET}", headers=headers, data=b"{}") as response:
        assert response.status == 201, await response.text()
        return yarl.URL(response.headers["location"]).raw_path_qs


async def read_until_closed(client: aiohttp.ClientSession, server: Server, location: str) -> bytes:
    """Long-poll a response stream until it is closed, and return its body."""
    body = b""
    offset = "-1"
    while True:
        async with client.get(f"{server.url}{location}&offset={offset}&live=long-poll") as response:
            assert response.status in (200, 204), await response.text()
            body = body + await response.read()
            offset = response.headers["stream-next-offset"]
            if "stream-closed" in response.headers:
                return body


async def get_outcome(client: aiohttp.ClientSession, server: Server, location: str) -> str | None:
    async with client.get(f"{server.url}{location}") as response:
        return response.headers.get("upstream-outcome")


async def _kill_recorder(client: aiohttp.ClientSession, upstream: FakeLlm, recorder: Server, reader: Server) -> None:
    """Kill a process while it records a response, and check that the response ends with an error."""
    location = await start_request(client, recorder, f"{upstream.url}/5000/chat")
    reading = asyncio.create_task(read_until_closed(client, reader, location))
    async with asyncio.timeout(60):
        while len(await (await client.get(f"{reader.url}{location}&offset=-1")).read()) <= 1000:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    await asyncio.to_thread(recorder.kill)
    body = await asyncio.wait_for(reading, FAILURE_DETECTION_S)
    assert expected_body(5000).startswith(body)
    assert len(body) > 1000
    assert await get_outcome(client, reader, location) == "error"


async def test_responses_stay_readable_after_abort_or_node_failure(tmp_path: Path) -> None:
    async with running_llm() as upstream, proxy_cluster(tmp_path, upstream) as (nodes, client):
        n1, n2, n3 = nodes.values()
        # A response that one node stores can be read and aborted through the others.
        location = await start_request(client, n1, f"{upstream.url}/50/chat")
        assert await read_until_closed(client, n2, location) == expected_body(50)
        assert await get_outcome(client, n3, location) == "complete"
        location = await start_request(client, n1, f"{upstream.url}/5000/chat")
        reading = asyncio.create_task(read_until_closed(client, n2, location))
        async with client.patch(f"{n3.url}{location}&action=abort") as response:
            assert response.status == 204
        assert expected_body(5000).startswith(await reading)
        assert await get_outcome(client, n2, location) == "aborted"
        await upstream.client_disconnected.wait()
        # A standalone gateway can proxy too.
        gateway = ProxyGateway(tmp_path / "gateway", [f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes.values()])
        gateway.routes = upstream.url
        async with enter_in_thread(running(gateway)):
            location = await start_request(client, gateway, f"{upstream.url}/50/chat")
            assert await read_until_closed(client, gateway, location) == expected_body(50)
            assert await read_until_closed(client, n2, location) == expected_body(50)
            # Heartbeats keep the lease while the upstream server is silent.
            pause_s = upstream.pause_s
            upstream.pause_s = LEASE.duration_ms / 1000 + 1
            location = await start_request(client, gateway, f"{upstream.url}/0/chat")
            assert await read_until_closed(client, n2, location) == expected_body(0)
            assert await get_outcome(client, gateway, location) == "complete"
            upstream.pause_s = pause_s
            await _kill_recorder(client, upstream, gateway, n2)
        await _kill_recorder(client, upstream, n1, n2)


async def test_openai_client_works_unmodified(tmp_path: Path) -> None:
    """Use the OpenAI client with no change other than its base URL or transport."""
    from openai import AsyncOpenAI  # Slow to import, and only the nightly tier runs this.

    async with running_llm() as upstream, proxy_cluster(tmp_path, upstream) as (nodes, client):
        n1, n2, _ = nodes.values()
        openai = AsyncOpenAI(api_key="sk-none", base_url=f"{n1.url}/x/model/50/v1", max_retries=0)
        chat = openai.chat.completions
        completion = await chat.create(model="scripted", messages=[], stream=True)
        assert "".join([chunk.choices[0].delta.content or "" async for chunk in completion]) == TEXT
        async with chat.with_streaming_response.create(model="scripted", messages=[], stream=True) as raw:
            assert b"".join([data async for data in raw.iter_bytes()]) == expected_body(50)
        # The client disconnects after the first token. The full response is still stored, from one upstream request.
        upstream.request_count = 0
        async with chat.with_streaming_response.create(model="scripted", messages=[], stream=True) as raw:
            async for _ in raw.iter_bytes():
                break
        location = yarl.URL(raw.headers["location"]).raw_path_qs
        assert await read_until_closed(client, n2, location) == expected_body(50)
        assert await get_outcome(client, n2, location) == "complete"
        assert upstream.request_count == 1
        await openai.close()
        # With DurableTransport, the base URL remains the model's own.
        durable = httpx2.AsyncClient(transport=DurableTransport(f"{n2.url}/v1/proxy", SECRET))
        async with AsyncOpenAI(api_key="sk-none", base_url=f"{upstream.url}/50/v1", http_client=durable) as openai:
            completion = await openai.chat.completions.create(model="scripted", messages=[], stream=True)
            assert "".join([chunk.choices[0].delta.content or "" async for chunk in completion]) == TEXT


@pytest.mark.parametrize("route", ["transport", "passthrough"])
@pytest.mark.parametrize("provider", ["openai", "anthropic"])
async def test_model_client_gets_retry_headers_and_request_ids(tmp_path: Path, provider: str, route: str) -> None:
    sdk = importlib.import_module(provider)  # Slow to import, and only the nightly tier runs this.
    id_header = "x-request-id" if provider == "openai" else "request-id"

    def reply(status: int, request_id: str, *headers: tuple[str, str]) -> bytes:
        return raw_response(status, [("content-type", "application/json"), (id_header, request_id), *headers], b"{}")

    async with running_llm() as upstream:
        node = ProxyNode(tmp_path, ["--in-memory"])
        node.routes = upstream.url
        async with enter_in_thread(running(node)):
            transport = DurableTransport(f"{node.url}/v1/proxy", SECRET) if route == "transport" else None
            async with (sdk.AsyncOpenAI if provider == "openai" else sdk.AsyncAnthropic)(
                api_key="sk-none",
                base_url=upstream.url if transport else f"{node.url}/x/model",
                http_client=httpx2.AsyncClient(transport=transport),
            ) as model:
                api = model.chat.completions if provider == "openai" else model.messages
                create = partial(api.create, model="scripted", messages=[], max_tokens=1)
                # Without X-Should-Retry, the clients would not retry the 400, and would retry the 429.
                upstream.raw_responses = [
                    reply(400, "req_1", ("x-should-retry", "true"), ("retry-after-ms", "1")),
                    reply(200, "req_2"),
                    reply(429, "req_3", ("x-should-retry", "false"), ("retry-after", "7")),
                ]
                for _ in range(2 if transport else 1):  # The transport replays the recording.
                    assert (await create(extra_headers={"Durable-Request": "1"}))._request_id == "req_2"
                assert upstream.headers[b"x-stainless-retry-count"] == b"1"
                with pytest.raises(sdk.RateLimitError) as raised:
                    await create()
                assert (raised.value.request_id, raised.value.response.headers["retry-after"]) == ("req_3", "7")
                assert upstream.request_count == 3


async def test_concurrent_responses_use_bounded_memory(tmp_path: Path) -> None:
    async with running_llm() as upstream, proxy_cluster(tmp_path, upstream) as (nodes, client):
        upstream.pause_s = 1.0
        n1, n2, _ = nodes.values()
        assert await read_until_closed(
            client, n2, await start_request(client, n1, f"{upstream.url}/1/chat")
        ) == expected_body(1)
        before = n1.resident_mb()
        locations = await asyncio.gather(
            *(start_request(client, n1, f"{upstream.url}/20/chat") for _ in range(CONCURRENT_RESPONSES))
        )
        growth_mib = n1.resident_mb() - before
        bodies = await asyncio.gather(*(read_until_closed(client, n2, location) for location in locations))
        assert set(bodies) == {expected_body(20)}
        print(
            f"\n{CONCURRENT_RESPONSES} concurrent responses: memory grew by {growth_mib:.0f}, "
            f"then {n1.resident_mb() - before:.0f} MiB"
        )
        assert n1.resident_mb() - before < MAX_GROWTH_MIB
