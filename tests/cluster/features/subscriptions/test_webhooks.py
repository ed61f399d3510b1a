"""Tests of the webhook client against endpoints that are dead, malformed, redirecting or oversized."""

import asyncio
import importlib
import socket
import sys
import threading
from typing import Any

import pytest

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.egress.errors import UpstreamError
from durable_streams_cluster.features.subscriptions.dispatcher import MAX_RESPONSE_BYTES, WebhookResponse
from durable_streams_cluster.features.subscriptions.schemas import is_done
from durable_streams_cluster.features.subscriptions.webhooks import WebhookClient
from tests.support.fake_webhook import Delivery, FakeWebhookServer, response, running_webhook_server

ALLOW_LOOPBACK = ("http://127.0.0.1:*",)


async def post_webhook(
    server: FakeWebhookServer, raw_response: bytes, patterns: tuple[str, ...] = ALLOW_LOOPBACK
) -> WebhookResponse:
    async def respond(_: Delivery) -> bytes:
        return raw_response

    server.responder = respond
    client = WebhookClient(patterns)
    try:
        return await client.post(server.url, {"Webhook-Signature": "t=1"}, b'{"a": 1}')
    finally:
        await client.aclose()


@pytest.mark.parametrize(
    ("url", "is_allowed"),
    [
        ("https://worker.example/hook", True),
        ("https://worker.example:8443/", True),
        ("http://worker.example/", False),
        ("https://127.0.0.1/", False),
        ("https://10.0.0.1/", False),
        ("https://169.254.169.254/latest/meta-data", False),
        ("https://[::ffff:10.0.0.1]/", False),
        ("https://0x7f000001/", False),
        ("https://user@worker.example/", False),
        ("ftp://worker.example/", False),
        ("nothing", False),
    ],
)
def test_default_allows_only_public_https_urls(url: str, is_allowed: bool) -> None:
    assert WebhookClient(Config.from_arguments({}).webhooks).is_allowed(url) == is_allowed


@pytest.mark.parametrize("setting", [[], "none"])
def test_empty_allowlist_rejects_all_urls(setting: object) -> None:
    assert not WebhookClient(Config.from_arguments({"webhooks.allow": setting}).webhooks).is_allowed(
        "https://worker.example/"
    )


async def test_posts_request_and_returns_response() -> None:
    async with running_webhook_server() as server:
        assert await post_webhook(server, response(200, b'{"done": true}')) == WebhookResponse(200, b'{"done": true}')
        assert server.deliveries[0].body == b'{"a": 1}'
        assert server.deliveries[0].headers["webhook-signature"] == "t=1"


async def test_does_not_follow_redirect() -> None:
    async with running_webhook_server() as server:
        result = await post_webhook(server, response(307, b"", f"location: {server.url}/other\r\n"))
        assert result.status == 307
        assert len(server.deliveries) == 1


async def test_truncates_large_response() -> None:
    async with running_webhook_server() as server:
        result = await post_webhook(server, response(200, b'{"done": true, "x": "' + b"x" * (10 << 20) + b'"}'))
        assert len(result.body) == MAX_RESPONSE_BYTES
        assert not is_done(result.body)


@pytest.mark.parametrize(
    "raw_response", [b"", b"nonsense\r\n\r\n", b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\n{}", b"HTTP/1.1 200 O"]
)
async def test_incomplete_or_malformed_response_raises(raw_response: bytes) -> None:
    async with running_webhook_server() as server:

        async def respond_and_disconnect(_: Delivery) -> bytes:
            asyncio.get_running_loop().call_later(0.05, server.close_connections)
            return raw_response

        server.responder = respond_and_disconnect
        client = WebhookClient(ALLOW_LOOPBACK)
        with pytest.raises(UpstreamError):
            await client.post(server.url, {}, b"{}")
        await client.aclose()


async def test_refused_connection_raises() -> None:
    async with running_webhook_server() as server:
        url = server.url
    client = WebhookClient(ALLOW_LOOPBACK)
    with pytest.raises(UpstreamError, match=r"127\.0\.0\.1"):
        await client.post(url, {}, b"{}")
    await client.aclose()


async def test_invalid_host_name_fails_immediately() -> None:
    """Regression: the DNS lookup never completed, and 100 of them used up the slots for all other lookups."""
    client = WebhookClient(("http://*:*",))
    for name in ("a..b", "a" * 64 + ".example"):
        assert client.is_allowed(f"http://{name}/")
        async with asyncio.timeout(5):
            with pytest.raises(UpstreamError, match="invalid host name"):
                await client.post(f"http://{name}/", {}, b"{}")
    await client.aclose()


async def test_blocks_dns_rebinding(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host that was public at creation may be rebound later, so each connection resolves and checks it once."""
    lookups = list[str]()

    def getaddrinfo(host: str, port: int, *_: object, **__: object) -> list[Any]:
        lookups.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    async with running_webhook_server() as server:
        port = server.url.split(":")[2].split("/")[0]
        client = WebhookClient(("http://*:*",))
        url = f"http://rebinding.example:{port}/"
        assert client.is_allowed(url)
        with pytest.raises(UpstreamError, match="public internet"):
            await client.post(url, {}, b"{}")
        await client.aclose()
        assert lookups == ["rebinding.example"]
        assert server.deliveries == []


@pytest.mark.parametrize(
    "body", [b"", b"{}", b"[]", b"true", b'{"done": false}', b'{"done": "yes"}', b"\xff", b"[" * 9999]
)
def test_is_done_requires_literal_true(body: bytes) -> None:
    assert not is_done(body)


async def test_imports_http_client_off_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    module = "durable_streams_cluster.egress.client"
    importing_threads: list[threading.Thread] = []

    class RecordingFinder:
        @staticmethod
        def find_spec(name: str, *_: object) -> None:
            if name == module:
                importing_threads.append(threading.current_thread())

    # Force a new import. The original module is restored afterwards.
    importlib.import_module(module)
    monkeypatch.delattr(module)
    monkeypatch.delitem(sys.modules, module)
    monkeypatch.setattr(sys, "meta_path", [RecordingFinder, *sys.meta_path])
    async with running_webhook_server() as server:
        await post_webhook(server, b"HTTP/1.1 204 No Content\r\n\r\n")
    assert importing_threads
    assert threading.current_thread() not in importing_threads
