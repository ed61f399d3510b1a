"""The renewal of a TTL, in virtual time."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from durable_streams_client import UnavailableError
from durable_streams_client.streams.keep_alive import KeepAlive
from tests.client.integrations.embedded import intercept_next, list_paths, virtual_time_client

pytestmark = pytest.mark.loop("virtual", timeout_s=600)


async def test_renews_stream_that_is_created_later_and_survives_an_error() -> None:
    async def fail(_send: Any) -> None:
        raise UnavailableError("no leader")

    async with virtual_time_client() as client:
        with KeepAlive(client.stream("s"), ttl_s=1):
            await asyncio.sleep(2)
            assert await list_paths(client) == []
            await client.stream("s").create(ttl_s=1)
            intercept_next(client, "head", fail)
            await asyncio.sleep(5)
            assert await list_paths(client) == ["s"]
        await asyncio.sleep(4)
        assert await list_paths(client) == []


@pytest.mark.parametrize("ttl_s", [None, 86_400])
async def test_follows_ttl_that_is_set_or_shortened_to_a_minute(ttl_s: int | None) -> None:
    async with virtual_time_client() as client:
        stream = client.stream("s")
        await stream.create(ttl_s=ttl_s)
        with KeepAlive(stream, ttl_s):
            await asyncio.sleep(1)
            await stream.set_lifetime(ttl_s=60)
            await asyncio.sleep(150)
            assert await list_paths(client) == ["s"]
        await asyncio.sleep(70)
        assert await list_paths(client) == []


@pytest.mark.parametrize(("ttl_s", "read_count"), [(None, 0), (86_400, 1)])
async def test_lookups_cause_no_needless_reads(ttl_s: int | None, read_count: int) -> None:
    async with virtual_time_client() as client:
        stream = client.stream("s")
        await stream.create(ttl_s=ttl_s)
        spy = Mock(wraps=stream)
        with KeepAlive(spy, ttl_s):
            await asyncio.sleep(90)
        assert (spy.head.call_count, spy.read.call_count) == (5, read_count)
