"""Multiplexed reads through ``ReadProxy``."""

import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

import httpx
import pytest
from fastapi import FastAPI

from durable_streams_client import Client
from durable_streams_client.ai import ReadProxy
from durable_streams_client.ai.proxies.multiplex_filter import MultiplexFilter
from durable_streams_client.ai.proxies.read_proxy import MAX_BODY_BYTES
from durable_streams_client.transport.http.sse import Event, parse_event
from durable_streams_cluster import EmbeddedNode
from tests.client.ai.apps import browser_for
from tests.client.ai.proxies.test_read_proxy import FailingTransport, make_app
from tests.client.streams.test_prefix import take
from tests.support.httpx_bridge import create_asgi_client

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)

URL = "/streams/?live=sse"


def allow(_: object, path: str) -> bool:
    return path.startswith("mine/") and "secret" not in path


def events_of(response: httpx.Response) -> list[Event]:
    assert response.headers["content-type"].startswith("text/event-stream")
    return [event for event in map(parse_event, response.content.split(b"\n\n")) if event.type]


@asynccontextmanager
async def proxy_with_node() -> AsyncIterator[ReadProxy]:
    async with EmbeddedNode(None) as node, node.client() as client:
        for path in ("mine/a b", "mine/secret", "theirs"):
            stream = client.stream(path, content_type="text/plain")
            await stream.create()
            await stream.append(path.encode(), close=True)
        proxy = ReadProxy("http://localhost", allow)
        proxy._client = create_asgi_client(node.asgi)
        yield proxy


def browser_with_response(*chunks: bytes) -> httpx.AsyncClient:
    proxy = ReadProxy("http://node", allow)
    proxy._client = httpx.AsyncClient(transport=FailingTransport(*chunks))
    return browser_for(make_app(proxy))


async def test_denies_named_streams_and_forwards_the_others() -> None:
    escapes = ["mine/../theirs", "mine/%2e%2E/theirs", "mine%2F..%2Ftheirs", "../stream/theirs", "/v1/stream/theirs"]
    denied = ["theirs", "http://localhost/v1/stream/mine/a%20b", *escapes]
    streams = [
        {"url": "mine/a%20b?access_token=x&data_encoding=base64", "id": "allowed"},
        {"url": "mine/%252e%252e/theirs", "id": "literal"},
        {"url": "mine/secret", "id": "mine/a%20b"},
        *({"url": url} for url in denied),
    ]
    async with proxy_with_node() as proxy, browser_for(make_app(proxy)) as browser:
        events = events_of(await browser.post(URL, json={"streams": streams, "prefixes": [{"url": ""}]}))
    assert [(event.id, event.data) for event in events if event.type == "data"] == [("allowed", b"bWluZS9hIGI=")]
    statuses = {event.id: json.loads(event.data)["status"] for event in events if event.type == "error"}
    assert statuses == {"literal": 404, **dict.fromkeys([*denied, "mine/a%20b", "*"], 403)}


async def test_passes_prefix_through_to_node() -> None:
    async with proxy_with_node() as proxy:
        app = FastAPI()
        app.mount("/v1/stream", proxy)
        async with Client(app) as client, aclosing(client.follow_prefix("mine/")) as events:
            assert await take(events, 4) == {"mine/a b": ["Created", b"mine/a b", "Closed"], "": ["PrefixListed"]}


async def test_responds_with_events_if_all_streams_are_denied() -> None:
    async with browser_with_response(b"event: unexpected\n\n") as browser:
        (event,) = events_of(await browser.post(URL, json={"streams": [{"url": "theirs"}]}))
    assert (event.type, event.id, json.loads(event.data)["retrying"]) == ("error", "theirs", False)


async def test_hides_denied_streams_under_prefix_and_withholds_data_without_offset() -> None:
    def life_cycle(url: bytes) -> list[bytes]:
        types = (b"changed", b"created", b"open", b"data", b"control", b"error", b"deleted")
        return [b'event: %b\ndata:{"x":"id:p mine/a"}\nid:p %b\n\n' % (event_type, url) for event_type in types]

    allowed = life_cycle(b"mine/a")
    listed = b"event: listed\ndata:{}\nid:p\n\n"
    async with browser_with_response(*life_cycle(b"mine/%73ecret"), *allowed, listed, *allowed[:4]) as browser:
        response = await browser.post(URL, json={"prefixes": [{"url": "mine/", "id": "p"}]})
    assert response.content == b"".join([*allowed, listed, *allowed[:3]])


@pytest.mark.parametrize(
    "body",
    [
        [],
        {},
        {"other": []},
        {"streams": ["mine/a"]},
        {"streams": [{"url": 1}]},
        {"streams": [{"url": "mine/a", "id": ["x"]}]},
        {"streams": [{"url": "mine/a"}, {"url": "theirs", "id": "mine/a"}]},
        {"streams": [{"url": "theirs", "id": "x\n\nevent:data"}]},
        {"prefixes": [{"url": "mine/", "id": "p mine/a?"}]},
        {"prefixes": [{"url": f"mine/{number}"} for number in range(101)]},
    ],
)
async def test_rejects_invalid_request(body: Any) -> None:
    async with browser_with_response() as browser:
        assert (await browser.post(URL, json=body)).status_code == 400


async def test_rejects_oversized_body_and_other_posts() -> None:
    async with browser_with_response() as browser:
        assert (await browser.post(URL, content=b" " * (MAX_BODY_BYTES + 1))).status_code == 413
        for url in ("/streams/mine/a?live=sse", "/streams/"):
            assert (await browser.post(url, json={"streams": [{"url": "mine/a"}]})).status_code == 405


async def test_forwards_encoding_and_last_event_id_of_plain_read() -> None:
    async with proxy_with_node() as proxy, browser_for(make_app(proxy)) as browser:
        url = "/streams/mine/a%20b?offset=-1&live=sse"
        data, _ = events_of(await browser.get(f"{url}&data_encoding=base64"))
        assert data.data == b"bWluZS9hIGI="
        assert [event.type for event in events_of(await browser.get(f"{url}&lastEventId={data.id}"))] == ["control"]


async def test_checks_a_recreated_stream_again_even_without_a_deleted_event() -> None:
    decisions = [True, False]

    async def allow_first_owner(_path: str) -> bool:
        return decisions.pop(0)

    streams = MultiplexFilter(allow_first_owner)
    created = b"event: created\ndata:{}\nid:p runs/1\n\n"
    assert [await streams.allows_event(created) for _ in range(2)] == [True, False]


async def test_does_not_keep_checking_a_skipped_stream() -> None:
    async def allow_all(_path: str) -> bool:
        return True

    streams = MultiplexFilter(allow_all)
    assert await streams.allows_event(b'event: created\ndata:{"skipped":true}\nid:p runs/1\n\n')
    assert await streams.allows_event(b'event: created\ndata:{"skipped":false}\nid:p runs/2\n\n')
    assert streams.list_allowed_paths() == ["runs/2"]


async def test_forwards_a_long_url_without_an_id() -> None:
    url = "mine/" + "x" * 200
    async with proxy_with_node() as proxy, browser_for(make_app(proxy)) as browser:
        (event,) = events_of(await browser.post(URL, json={"streams": [{"url": url}]}))
    assert (event.id, json.loads(event.data)["status"]) == (url, 404)
