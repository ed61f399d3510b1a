"""Outgoing requests name the product in ``User-Agent``, because firewalls reject library defaults."""

import asyncio
import os
from contextlib import aclosing
from pathlib import Path

import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client.admin.backup.repository import open_repository
from durable_streams_client.ai import ReadProxy
from durable_streams_client.ai.proxies.httpx_transport import DurableTransport
from durable_streams_client.subscriptions.webhooks import WebhookReceiver
from durable_streams_cluster.auth.reloader import _fetch
from durable_streams_cluster.cli.devcluster.runner import _REQUEST
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.egress.allowlist import Target
from durable_streams_cluster.egress.client import HttpUpstreamClient
from durable_streams_cluster.storage.object_store import ObjectStoreBucket
from durable_streams_common.user_agent import USER_AGENT
from tests.support.fake_webhook import Delivery, FakeWebhookServer, response, running_webhook_server

pytestmark = pytest.mark.loop("asyncio", timeout_s=30)


def respond_with(server: FakeWebhookServer, body: bytes) -> None:
    async def respond(_: Delivery) -> bytes:
        return response(body=body)

    server.responder = respond


def list_agents(server: FakeWebhookServer) -> list[str]:
    return [delivery.headers.get("user-agent", "") for delivery in server.deliveries]


async def test_node_names_product_to_issuer() -> None:
    async with running_webhook_server() as server:
        await asyncio.to_thread(_fetch, server.url, SystemClock())
    assert list_agents(server) == [USER_AGENT]


async def test_node_names_product_upstream_unless_client_names_another() -> None:
    async with running_webhook_server() as server:
        target = Target(server.url, "127.0.0.1", allow_private=True)
        async with aclosing(HttpUpstreamClient(1)) as client:
            for headers in ([], [(b"user-agent", b"app/1")]):
                (await client.request("POST", target, headers, b"")).close()
    assert list_agents(server) == [USER_AGENT, "app/1"]


async def test_client_names_product_unless_caller_names_another() -> None:
    async with running_webhook_server() as server:
        for headers in ({}, {"User-Agent": "app/1"}):
            async with Client(server.url, headers=headers) as client:
                await client.stream("s").delete()
    assert list_agents(server) == [USER_AGENT, "app/1"]


async def test_local_cluster_names_product_in_its_probe() -> None:
    assert f"\r\nUser-Agent: {USER_AGENT}\r\n".encode() in _REQUEST


async def test_webhook_receiver_names_product() -> None:
    async with running_webhook_server() as server:
        respond_with(server, b'{"keys": []}')
        await WebhookReceiver(server.url, "agents")._fetch_keys()
    assert list_agents(server) == [USER_AGENT]


async def test_read_proxy_names_product() -> None:
    async with (
        running_webhook_server() as server,
        aclosing(ReadProxy(server.url, lambda *_: True)) as proxy,
        httpx.AsyncClient(transport=httpx.ASGITransport(proxy)) as browser,
    ):
        await browser.get("http://backend/s")
    assert list_agents(server) == [USER_AGENT]


async def test_durable_transport_names_product_unless_caller_names_another() -> None:
    async with running_webhook_server() as server:
        transport = DurableTransport(server.url, "secret")
        async with httpx.AsyncClient(transport=transport) as client:
            for headers in ({}, {"User-Agent": "app/1"}):
                await client.send(httpx.Request("GET", "http://model.test/", headers=headers))
    assert list_agents(server) == [USER_AGENT, "app/1"]


@pytest.mark.slow
async def test_s3_clients_name_product(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async with running_webhook_server() as server:
        for name in list(os.environ):
            if name.startswith("AWS_"):
                monkeypatch.delenv(name)
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key-id")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        respond_with(server, b"<ListBucketResult></ListBucketResult>")
        await ObjectStoreBucket("s3://bucket").list_paths("files")
        await asyncio.to_thread(open_repository("s3://bucket", os.environ).list_names, "files")
    assert [USER_AGENT in agent for agent in list_agents(server)] == [True, True]
