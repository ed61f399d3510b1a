"""The end of a response when its event loop shuts down."""

import asyncio
from typing import Any

import pytest

from durable_streams_client.ai import AiSdkChats, TanStackChats
from tests.client.ai.apps import wait_until_idle
from tests.client.ai.chats.test_user_limits import send
from tests.client.integrations.embedded import virtual_time_client
from tests.support.chats import Helper

pytestmark = [pytest.mark.loop("virtual"), pytest.mark.usefixtures("inline_threads")]

LEASE_DURATION_S = 5


@pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])
async def test_cancelled_response_ends_without_an_acknowledgement(backend: type[Helper], monkeypatch: Any) -> None:
    """Without a lifespan, ``asyncio.run`` cancels each task once and waits for it, even during an outage."""
    async with virtual_time_client() as client:
        await send(backend(client, lease_duration_s=LEASE_DURATION_S), "chat")
        await wait_until_idle()
        [writing] = [task for task in asyncio.all_tasks() if task.get_name().startswith("response ")]
        monkeypatch.setattr(client.session.transport, "begin_append", lambda *_: asyncio.Future())
        writing.cancel()
        await asyncio.wait([writing], timeout=LEASE_DURATION_S + 1)
        assert writing.done()
