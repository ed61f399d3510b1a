"""The renewal of a TTL, in virtual time."""

import asyncio
from typing import Any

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
