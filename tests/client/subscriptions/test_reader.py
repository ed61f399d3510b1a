"""The worker's reads of a stream that changes after its grant."""

import asyncio
from dataclasses import replace

import pytest

from durable_streams_client.errors import RetentionGoneError, StreamNotFoundError
from durable_streams_client.subscriptions.reader import AppendReader
from durable_streams_client.types import NO_CHECKPOINT, Page, StreamGrant
from tests.client.fake_transport import make_client
from tests.client.integrations.embedded import list_paths, virtual_time_client
from tests.client.subscriptions.harness import running_pool

pytestmark = pytest.mark.loop("virtual")


class TrimmedStream:
    """A transport whose only stream retains the data from offset 5."""

    def prepare(self) -> None:
        pass

    async def read(self, path: str, offset: str, *_: object) -> Page:
        if offset < "5":
            raise RetentionGoneError("trimmed", "5")
        return Page((b"rest",), offset, "9", True, False, "text/plain")


async def test_logs_data_trimmed_after_grant(caplog):
    reader = AppendReader(make_client(TrimmedStream()).session, "sub", StreamGrant("s", "1", "9", NO_CHECKPOINT), 0)
    page = await reader.read("1")
    reader.close()
    assert page.data == b"rest"
    (record,) = caplog.records
    assert vars(record)["fields"] == {"subscription": "sub", "stream": "s", "from": "1", "to": "5"}


async def test_logs_stream_deleted_after_grant(caplog):
    async with virtual_time_client() as client:
        reader = AppendReader(client.session, "sub", StreamGrant("deleted", "-1", "9", NO_CHECKPOINT), 0)
        assert await reader.read("-1") is None
    assert "unprocessed data was deleted; skipping it" in caplog.messages


async def test_renews_ttl_of_stream_until_it_is_processed_or_the_worker_stops():
    async with running_pool() as pool:
        await pool.subscribe("a")
        for name, duration_s in (("processed", 11), ("unfinished", 500)):
            await pool.client.stream(f"a/{name}").create(content_type="application/json", ttl_s=2, body=duration_s)
        pool.add_worker(2)
        await asyncio.sleep(10)
        assert await list_paths(pool.client) == ["a/processed", "a/unfinished", "wakes"]
        await asyncio.sleep(5)
        assert await list_paths(pool.client) == ["a/unfinished", "wakes"]
        pool.tasks[0].cancel()
        await asyncio.sleep(4)
        assert await list_paths(pool.client) == ["wakes"]


@pytest.mark.parametrize(("stream_id", "head_count"), [("known", 0), ("", 1)], ids=["grpc", "http"])
async def test_looks_up_no_ttl_that_the_page_has_ruled_out(stream_id, head_count):
    heads = []

    class Transport(TrimmedStream):
        async def read(self, *arguments):
            return replace(await super().read(*arguments), stream_id=stream_id)

        async def head(self, path, _timeout_s):
            heads.append(path)
            raise StreamNotFoundError("deleted")

    reader = AppendReader(make_client(Transport()).session, "sub", StreamGrant("s", "5", "9", NO_CHECKPOINT), 0)
    await reader.read("5")
    await asyncio.sleep(15)
    assert len(heads) == head_count
    await asyncio.sleep(10)
    assert len(heads) == head_count + 1
    reader.close()
