"""The worker's reads, against a scripted transport."""

import asyncio
from typing import Any

import pytest

from durable_streams_client.errors import RetentionGoneError, UnavailableError
from durable_streams_client.subscriptions.lease_keeper import SubscriptionLeaseKeeper
from durable_streams_client.types import Page, PendingStream, StreamAck, SubscriptionLeaseGrant, SubscriptionLeaseRef
from tests.client.fake_transport import make_client
from tests.client.integrations.embedded import list_paths, virtual_time_client

pytestmark = pytest.mark.loop("virtual")


class TrimmedStream:
    """A transport whose only stream retains the data from offset 5."""

    def prepare(self) -> None:
        pass

    async def read(self, path: str, offset: str, *_: Any) -> Page:
        if offset < "5":
            raise RetentionGoneError("trimmed", "5")
        return Page((b"rest",), offset, "9", True, False, "text/plain")


async def test_logs_data_trimmed_after_claim(caplog: pytest.LogCaptureFixture) -> None:
    session = make_client(TrimmedStream()).session
    grant = SubscriptionLeaseGrant(
        SubscriptionLeaseRef("sub", "wake", 1, "token"), (PendingStream("s", False, "1", "9"),), 30.0
    )
    lease = SubscriptionLeaseKeeper(session, grant, {})
    page = await lease.read("s")
    lease.stop_heartbeats()
    assert page is not None
    assert page.data == b"rest"
    (record,) = caplog.records
    assert vars(record)["fields"] == {"subscription": "sub", "stream": "s", "from": "1", "to": "5"}


async def test_logs_stream_deleted_after_claim(caplog: pytest.LogCaptureFixture) -> None:
    async with virtual_time_client() as client:
        streams = (PendingStream("deleted", False, "-1", "9"),)
        grant = SubscriptionLeaseGrant(SubscriptionLeaseRef("sub", "wake", 1, "token"), streams, 30.0)
        lease = SubscriptionLeaseKeeper(client.session, grant, {})
        assert await lease.read("deleted") is None
        lease.stop_heartbeats()
    assert "unprocessed data was deleted; skipping it" in caplog.messages


async def test_renews_ttl_of_stream_until_it_is_processed_or_lease_ends() -> None:
    async with virtual_time_client() as client:
        streams = []
        for path in ("processed", "unfinished"):
            created = await client.stream(path).create(content_type="text/plain", ttl_s=2, body="work")
            streams.append(PendingStream(path, False, "-1", created.next_offset))
        grant = SubscriptionLeaseGrant(SubscriptionLeaseRef("sub", "wake", 1, "token"), tuple(streams), 600.0)
        lease = SubscriptionLeaseKeeper(client.session, grant, {})
        for stream in streams:
            await lease.read(stream.path)
        await asyncio.sleep(10)
        assert await list_paths(client) == ["processed", "unfinished"]
        lease.record(StreamAck("processed", streams[0].tail))
        await asyncio.sleep(4)
        assert await list_paths(client) == ["unfinished"]
        lease.stop_heartbeats()
        await asyncio.sleep(4)
        assert await list_paths(client) == []


class PartialOutage:
    """A transport on which the shard of the paths that start with ``down`` is unavailable."""

    def prepare(self) -> None:
        pass

    def shard_of(self, path: str) -> int:
        return int(path.startswith("down"))

    async def read(self, path: str, *_: Any) -> Page:
        raise UnavailableError(f"shard {self.shard_of(path)} is unavailable")


async def test_leaves_streams_of_unavailable_shard_to_later_claim() -> None:
    session = make_client(PartialOutage()).session
    streams = tuple(PendingStream(path, False, "1", "9") for path in ("down/1", "up", "down/2"))
    grant = SubscriptionLeaseGrant(SubscriptionLeaseRef("sub", "wake", 1, "token"), streams, 300.0)
    lease = SubscriptionLeaseKeeper(session, grant, {})
    assert await lease.read("down/1") is None
    lease.stop_heartbeats()
    assert list(lease.remaining) == ["up"]
