"""Dead letters whose message is too large, or whose stream was deleted."""

import json
from pathlib import Path

import pytest

from durable_streams_client import Client, RetryPolicy
from durable_streams_cluster.server.embedded import EmbeddedNode

pytestmark = pytest.mark.loop("asyncio", timeout_s=20)


@pytest.mark.parametrize(("transport", "source"), [("http", "kept"), ("grpc", "kept"), ("grpc", "replaced")])
async def test_oversized_letter_refers_to_its_source(tmp_path: Path, transport: str, source: str) -> None:
    node = EmbeddedNode(tmp_path, grpc="127.0.0.1:0", max_append_bytes="1MiB", disk_reserve="16MiB")
    poison = '"' * 500_000  # Each level of JSON encoding doubles the size.
    async with node, node.client() if transport == "http" else Client(str(node.target)) as client:
        subscription = client.subscription("jobs")
        stream = client.stream("jobs/a", content_type="application/json")
        await subscription.create("jobs/*")
        await stream.create(body=json.dumps([1, poison, 2]).encode())
        async with subscription.worker(retry=RetryPolicy(max_attempts=1)) as worker:
            await anext(worker)
            await anext(worker)
            worker.fail(ValueError())
            assert (await anext(worker)).json() == [2]
        if source == "replaced":
            await stream.delete()
            await stream.create(body=b"[3, 4]")
        tail = (await stream.head()).offset
        await subscription.replay(stream.path)
        assert (await stream.read(tail)).json() == ([poison] if source == "kept" else [])


async def test_message_of_deleted_stream_leaves_no_letter() -> None:
    async with EmbeddedNode(None) as node, node.client() as client:
        subscription = client.subscription("jobs")
        await subscription.create("jobs/*")
        await client.stream("jobs/a", content_type="application/json").create(body=b'["personal data"]')
        async with subscription.worker(retry=RetryPolicy(max_attempts=1), idle_s=0) as worker:
            async for _ in worker:
                await client.delete_prefix("jobs/")
                worker.fail(ValueError())
        assert [listed.path async for listed in client.list("jobs/")] == []
