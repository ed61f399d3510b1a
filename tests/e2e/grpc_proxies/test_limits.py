"""The limits of proxies on request bodies and on concurrent streams, and missing routes."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from durable_streams_client import Client, DurableStreamError, PrefixListed, ProducerConfig, StreamCreated
from tests.e2e.grpc_proxies.deployment import running_deployment
from tests.e2e.grpc_proxies.proxies import HaProxy, Nginx, Proxy, Traefik

pytestmark = [pytest.mark.nightly(part="grpc-proxies"), pytest.mark.loop("asyncio", timeout_s=120)]

LARGE_RECORD = b"x" * (2 * 1024 * 1024)
"""Twice nginx's default body limit."""
PREFIX_READERS = 300
"""More than the concurrent streams that HAProxy (100), nginx (128) and Traefik (250) allow by default."""


async def test_error_names_body_limit_of_nginx(tmp_path: Path) -> None:
    async with running_deployment(tmp_path, has_gateway=False) as deployment:
        target = await deployment.add_proxy("nginx", Nginx, Nginx.DEFAULT_BODY_LIMIT)
        async with Client(target) as client:
            stream = client.stream("large", content_type="application/octet-stream")
            await stream.create()
            producer = stream.producer(config=ProducerConfig(delivery_timeout_s=5))
            await producer.append(LARGE_RECORD)
            with pytest.raises(DurableStreamError, match="client_max_body_size"):
                await producer.flush()


@pytest.mark.parametrize("response", ["200 '<!DOCTYPE html><p>Welcome</p>'", "302 /login", "400", "404"])
async def test_reader_reports_address_without_grpc_route(tmp_path: Path, response: str) -> None:
    async with running_deployment(tmp_path, has_gateway=False) as deployment:
        edits = {"location / {": f"location ~ Watch {{ return {response}; }} location / {{"}
        target = await deployment.add_proxy("nginx", Nginx, edits)
        async with Client(target) as client:
            with pytest.raises(DurableStreamError, match="--grpc address"):
                await anext(client.follow_prefix("users/"))


@pytest.mark.parametrize("kind", [Nginx, HaProxy, Traefik])
async def test_documented_configuration_forwards_large_appends(tmp_path: Path, kind: type[Proxy]) -> None:
    async with running_deployment(tmp_path, has_gateway=False) as deployment:
        target = await deployment.add_proxy("proxy", kind, {})
        async with Client(target) as client:
            stream = client.stream("large", content_type="application/octet-stream")
            await stream.create()
            for _ in range(4):
                await stream.append(LARGE_RECORD)
            assert (await stream.read_all()).data == LARGE_RECORD * 4


@pytest.mark.parametrize("kind", [Nginx, HaProxy, Traefik])
async def test_prefix_readers_do_not_block_other_calls(tmp_path: Path, kind: type[Proxy]) -> None:
    async with running_deployment(tmp_path, has_gateway=False) as deployment:
        target = await deployment.add_proxy("proxy", kind, {})
        async with Client(target) as client, contextlib.AsyncExitStack() as stack:
            readers = [
                await stack.enter_async_context(contextlib.aclosing(client.follow_prefix(f"users/{number}/")))
                for number in range(PREFIX_READERS)
            ]
            assert await asyncio.gather(*map(anext, readers)) == [PrefixListed()] * PREFIX_READERS
            for number, reader in enumerate(readers):
                await client.stream(f"users/{number}/chat").create()
                event = await anext(reader)
                assert isinstance(event, StreamCreated)
                assert event.path == f"users/{number}/chat"
