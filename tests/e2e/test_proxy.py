"""Tests of the durable proxy on three nodes and a gateway: node failure, aborts and 1,000 concurrent responses."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TypeVar

import aiohttp
import httpx2
import pytest
import yarl

from durable_streams_client.ai import DurableTransport
from tests.e2e.three_nodes import three
from tests.support.fake_llm import Model, answer, model
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running

pytestmark = pytest.mark.nightly(part="e2e")

SECRET = "a-secret-for-these-tests"
WITHIN_S = 10.0
"""Maximum time from a node's failure until readers learn that the response it was storing has ended."""
TEXT = "".join(f"t{number} " for number in range(50))
MANY = 1000
MOST_MIB = 200
"""Maximum growth of a node's resident memory during the concurrent responses."""

T = TypeVar("T")


def told(routes: str) -> dict[str, str]:
    return {
        "DURABLE_STREAMS_PROXY_SECRET": SECRET,
        "DURABLE_STREAMS_PROXY_ALLOW": f"http://{LOOPBACK}:*",
        "DURABLE_STREAMS_PROXY_ROUTES": f"model={routes}",
    }


class ProxyNode(Server):
    """A node with the proxy enabled."""

    routes = ""

    def environment(self) -> dict[str, str]:
        return super().environment() | told(self.routes)


class ProxyGateway(GatewayServer):
    """A gateway with the proxy enabled."""

    routes = ""

    def environment(self) -> dict[str, str]:
        return super().environment() | told(self.routes)


@contextlib.asynccontextmanager
async def threaded(manager: contextlib.AbstractContextManager[T]) -> AsyncIterator[T]:
    """Enter and exit a blocking context manager in a thread, so that the event loop keeps running."""
    value = await asyncio.to_thread(manager.__enter__)
    try:
        yield value
    finally:
        await asyncio.to_thread(manager.__exit__, *sys.exc_info())


@contextlib.asynccontextmanager
async def cluster(folder: Path, asked: Model) -> AsyncIterator[tuple[dict[str, Server], aiohttp.ClientSession]]:
    nodes: dict[str, Server] = {}
    for name in ("n1", "n2", "n3"):
        node = ProxyNode(folder / name)
        node.routes, nodes[name] = asked.url, node
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector) as client, threaded(three(folder, nodes)) as servers:
        yield servers, client


async def ask(client: aiohttp.ClientSession, at: Server, url: str) -> str:
    """Start a proxied request and return the path and query of its response stream."""
    headers = {"upstream-url": url, "upstream-method": "POST"}
    async with client.post(f"{at.url}/v1/proxy?secret={SECRET}", headers=headers, data=b"{}") as made:
        assert made.status == 201, await made.text()
        return yarl.URL(made.headers["location"]).raw_path_qs


async def to_the_end(client: aiohttp.ClientSession, at: Server, where: str) -> bytes:
    """Long-poll a response stream until it is closed, and return its body."""
    body, offset = b"", "-1"
    while True:
        async with client.get(f"{at.url}{where}&offset={offset}&live=long-poll") as read:
            assert read.status in (200, 204), await read.text()
            body, offset = body + await read.read(), read.headers["stream-next-offset"]
            if "stream-closed" in read.headers:
                return body


async def outcome(client: aiohttp.ClientSession, at: Server, where: str) -> str | None:
    async with client.get(f"{at.url}{where}") as read:
        return read.headers.get("upstream-outcome")


async def _one_dies_and_one_is_ended(folder: Path) -> None:
    async with model() as asked, cluster(folder, asked) as (nodes, client):
        n1, n2, n3 = nodes.values()
        # A response that one node stores can be read and aborted through the others.
        where = await ask(client, n1, f"{asked.url}/50/chat")
        assert await to_the_end(client, n2, where) == answer(50)
        assert await outcome(client, n3, where) == "complete"
        where = await ask(client, n1, f"{asked.url}/5000/chat")
        reading = asyncio.create_task(to_the_end(client, n2, where))
        async with client.patch(f"{n3.url}{where}&action=abort") as ended:
            assert ended.status == 204
        assert answer(5000).startswith(await reading)
        assert await outcome(client, n2, where) == "aborted"
        await asked.cut_off.wait()
        # A standalone gateway can proxy too.
        gateway = ProxyGateway(folder / "gateway", [f"{LOOPBACK}:{node.ports['grpc']}" for node in nodes.values()])
        gateway.routes = asked.url
        with await asyncio.to_thread(
            lambda: (stack := contextlib.ExitStack()).enter_context(running(gateway)) and stack
        ):
            where = await ask(client, gateway, f"{asked.url}/50/chat")
            assert await to_the_end(client, gateway, where) == answer(50)
            assert await to_the_end(client, n2, where) == answer(50)
        # Kill a node while it is storing a response.
        where = await ask(client, n1, f"{asked.url}/5000/chat")
        reading = asyncio.create_task(to_the_end(client, n2, where))
        async with asyncio.timeout(60):
            while len(await (await client.get(f"{n3.url}{where}&offset=-1")).read()) <= 1000:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await asyncio.to_thread(n1.kill)
        body = await asyncio.wait_for(reading, WITHIN_S)
        assert answer(5000).startswith(body)
        assert len(body) > 1000
        assert await outcome(client, n3, where) == "error"


def test_answers_outlive_who_asked_for_them(tmp_path: Path) -> None:
    asyncio.run(_one_dies_and_one_is_ended(tmp_path))


async def _through_the_sdk(folder: Path) -> None:
    """Use the OpenAI client with no change other than its base URL or transport."""
    from openai import AsyncOpenAI  # Installed only for the nightly tier.

    async with model() as asked, cluster(folder, asked) as (nodes, client):
        n1, n2, _ = nodes.values()
        openai = AsyncOpenAI(api_key="sk-none", base_url=f"{n1.url}/x/model/50/v1", max_retries=0)
        chat = openai.chat.completions
        said = await chat.create(model="scripted", messages=[], stream=True)
        assert "".join([chunk.choices[0].delta.content or "" async for chunk in said]) == TEXT
        async with chat.with_streaming_response.create(model="scripted", messages=[], stream=True) as raw:
            assert b"".join([piece async for piece in raw.iter_bytes()]) == answer(50)
        # The client disconnects after the first token. The full response is still stored, from one upstream request.
        asked.asked = 0
        async with chat.with_streaming_response.create(model="scripted", messages=[], stream=True) as raw:
            async for _ in raw.iter_bytes():
                break
        where = yarl.URL(raw.headers["location"]).raw_path_qs
        assert await to_the_end(client, n2, where) == answer(50)
        assert await outcome(client, n2, where) == "complete"
        assert asked.asked == 1
        await openai.close()
        # With DurableTransport, the base URL remains the model's own.
        durable = httpx2.AsyncClient(transport=DurableTransport(f"{n2.url}/v1/proxy", SECRET))
        async with AsyncOpenAI(api_key="sk-none", base_url=f"{asked.url}/50/v1", http_client=durable) as openai:
            said = await openai.chat.completions.create(model="scripted", messages=[], stream=True)
            assert "".join([chunk.choices[0].delta.content or "" async for chunk in said]) == TEXT


def test_a_client_of_a_model_needs_no_change(tmp_path: Path) -> None:

    asyncio.run(_through_the_sdk(tmp_path))


async def _many(folder: Path) -> None:
    async with model() as asked, cluster(folder, asked) as (nodes, client):
        asked.pause_s = 1.0
        n1, n2, _ = nodes.values()
        assert await to_the_end(client, n2, await ask(client, n1, f"{asked.url}/1/chat")) == answer(1)
        before = n1.resident_mb()
        found = await asyncio.gather(*(ask(client, n1, f"{asked.url}/20/chat") for _ in range(MANY)))
        grown = n1.resident_mb() - before
        bodies = await asyncio.gather(*(to_the_end(client, n2, where) for where in found))
        assert set(bodies) == {answer(20)}
        print(f"\n{MANY} concurrent responses: memory grew by {grown:.0f}, then {n1.resident_mb() - before:.0f} MiB")
        assert n1.resident_mb() - before < MOST_MIB


def test_a_thousand_at_a_time_take_little(tmp_path: Path) -> None:
    asyncio.run(_many(tmp_path))
