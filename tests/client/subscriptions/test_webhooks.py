"""The lease of a webhook receiver, against a node in virtual time."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from durable_streams_client import Client, QuotaExceededError, UnavailableError, WorkItem, WorkLostError
from durable_streams_client.subscriptions.webhooks import Wake
from durable_streams_client.types import AckResult, StreamAck
from tests.cluster.features.subscriptions.harness import respond_accepted, subscription_node, webhook_spec

pytestmark = pytest.mark.loop("virtual")


@pytest.mark.parametrize("is_duration_omitted", [False, True])
async def test_slow_handler_keeps_short_lease(is_duration_omitted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async with subscription_node() as node, Client(node.world.app) as client:
        node.webhook_handler = respond_accepted
        await node.request("create", body=webhook_spec(lease_ttl_ms=8000))
        await node.write("a/slow", 1)
        await asyncio.sleep(1)
        ((_, _, payload),) = node.deliveries

        async def send_ack(_lease: Any, acks: list[StreamAck], _timeout_s: float, *, done: bool) -> AckResult:
            await node.ack(payload, done=done, acks=[{"stream": ack.path, "offset": ack.offset} for ack in acks])
            return AckResult(has_pending=False, is_confirmed=False)

        async def handle(_work: WorkItem) -> None:
            await asyncio.sleep(20)

        monkeypatch.setattr(client.session.transport.subscriptions, "ack", send_ack)
        if is_duration_omitted:
            del payload["lease_ttl_ms"]
            await Wake(payload).run(client, handle, lease_s=8)
        else:
            await Wake(payload).run(client, handle)
        assert len(node.deliveries) == 1
        assert await node.acked_offsets() == {"a/slow": payload["streams"][0]["tail_offset"]}


@pytest.mark.parametrize(
    ("error_type", "reported_type", "max_wait_s"),
    [(UnavailableError, WorkLostError, 8), (QuotaExceededError, QuotaExceededError, 1)],
)
async def test_reports_failed_acknowledgement(error_type, reported_type, max_wait_s, monkeypatch):
    async with subscription_node() as node, Client(node.world.app) as client:
        node.webhook_handler = respond_accepted
        await node.request("create", body=webhook_spec(lease_ttl_ms=8000))
        await node.write("a/1", 1)
        await asyncio.sleep(1)
        ((_, _, payload),) = node.deliveries
        monkeypatch.setattr(client.session.transport.subscriptions, "ack", AsyncMock(side_effect=error_type("no")))
        with pytest.raises(reported_type):
            await asyncio.wait_for(Wake(payload).run(client, print), max_wait_s)
