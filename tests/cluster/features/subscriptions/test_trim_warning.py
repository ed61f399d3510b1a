"""Tests of the warning about an idle stream that has lost all its unprocessed data."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.commands import Delete, Trim
from tests.cluster.features.subscriptions.harness import SubscriptionNode, pull_spec, subscription_node

pytestmark = pytest.mark.loop("virtual")


@asynccontextmanager
async def node_with_pending_stream() -> AsyncIterator[SubscriptionNode]:
    async with subscription_node() as node:
        await node.write("wake")
        await node.request("create", body=pull_spec())
        await node.write("a/1", 1)
        await node.index.catch_up("sub")
        yield node


async def trim_all(node: SubscriptionNode) -> int:
    """Trim the whole stream, and return the number of bytes that it had."""
    stream = node.index.lookup_local("a/1")
    assert stream is not None
    await node.world.driver.group.propose(Trim("a/1", stream.id, stream.tail), 100)
    return stream.tail


def assert_no_work(node: SubscriptionNode) -> None:
    """Make the index check its pending streams, as the dispatcher does."""
    assert not node.index.has_pending(node.index.by_name["sub"])


def warnings(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    return [vars(record)["fields"] for record in caplog.records if "no longer retained" in record.message]


async def test_warns_once_without_a_worker(caplog: pytest.LogCaptureFixture) -> None:
    async with node_with_pending_stream() as node:
        size = await trim_all(node)
        await asyncio.sleep(600)  # In virtual time, the dispatcher retries the unclaimed wake.
        node.index.refresh_pending(node.index.by_name["sub"], "a/1")
        assert warnings(caplog) == [{"subscription": "sub", "stream": "a/1", "skipped_bytes": size}]


async def test_does_not_warn_about_acknowledged_data(caplog: pytest.LogCaptureFixture) -> None:
    async with node_with_pending_stream() as node:
        await node.ack(await node.claim())
        await trim_all(node)
        assert_no_work(node)
        assert warnings(caplog) == []


async def test_does_not_warn_about_deleted_stream(caplog: pytest.LogCaptureFixture) -> None:
    async with node_with_pending_stream() as node:
        await node.streams.submit(Delete("a/1"))
        assert_no_work(node)
        assert warnings(caplog) == []


async def test_follower_that_sees_trim_before_acknowledgement_does_not_warn(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_with_pending_stream() as node:
        grant = await node.claim()
        with monkeypatch.context() as patch:
            patch.setattr(GroupHandle, "is_active_leader", False)
            await trim_all(node)
            assert_no_work(node)
        await node.ack(grant)
        assert warnings(caplog) == []


@pytest.mark.parametrize("is_acknowledged", [True, False])
async def test_leader_applies_the_subscription_log_before_it_warns(
    is_acknowledged: bool, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_with_pending_stream() as node:
        grant = await node.claim()
        await node.index.catch_up("sub")
        is_behind = asyncio.Event()
        may_continue = asyncio.Event()
        read_changes = node.index._read_changes

        async def read_changes_later(subscription: Any) -> Any:
            is_behind.set()
            await may_continue.wait()
            return await read_changes(subscription)

        monkeypatch.setattr(node.index, "_read_changes", read_changes_later)
        ack = asyncio.ensure_future(node.ack(grant, acks=None if is_acknowledged else []))
        await is_behind.wait()
        await trim_all(node)
        assert_no_work(node)
        may_continue.set()
        await ack
        await node.index.catch_up("sub")
        assert len(warnings(caplog)) == (0 if is_acknowledged else 1)
