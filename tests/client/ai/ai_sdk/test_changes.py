"""The polls of idle pages, and the watch that they share."""

import asyncio
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client import AuthenticationError, Client, PermissionDeniedError, tokens
from durable_streams_client.ai import AiSdkChats, ChatLimits
from durable_streams_client.ai.chats import user_limits
from durable_streams_client.ai.chats.watcher import WAKE_INTERVAL_S, ChatWatcher
from durable_streams_client.transport.clock import loop_time
from tests.client.ai.ai_sdk.test_backend import user
from tests.client.ai.apps import wait_until_idle
from tests.client.integrations.embedded import intercept_next, virtual_time_client
from tests.support.chats import get_changes, get_history
from tests.support.server_process import LOOPBACK, running_server

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]


async def poll(chats: AiSdkChats, after: str, tenant: str = "ann") -> Any:
    response = await get_changes(chats, "chat", after, user=tenant)
    return json.loads(bytes(response.body))["responseId"]


async def add_message(chats: AiSdkChats, tenant: str = "ann") -> Any:
    """Add a message, and return the ID of the update."""
    await chats.update_messages("chat", lambda old: [*old, user(str(len(old)))], tenant=tenant)
    response = await get_history(chats, "chat", user=tenant)
    return json.loads(bytes(response.body))["responseId"]


def count_reads(client: Client) -> Counter[str]:
    """Return a counter of the client's reads, by the name of the transport's method."""
    counts = Counter[str]()

    def wrap(name: str) -> None:
        method = getattr(client.session.transport, name)

        def count(*args: Any) -> Any:
            counts[name] += 1
            return method(*args)

        setattr(client.session.transport, name, count)

    for name in ("head", "read", "follow", "watch_changes"):
        wrap(name)
    return counts


async def test_poll_reports_creation_change_and_deletion_by_other_backend() -> None:
    async with virtual_time_client() as client, AiSdkChats(client) as chats, AiSdkChats(client) as other:
        newest_id = ""
        for _ in range(2):
            polling = asyncio.create_task(poll(chats, newest_id))
            await wait_until_idle()
            newest_id = await add_message(other)
            assert await polling == newest_id
        polling = asyncio.create_task(poll(chats, newest_id))
        await wait_until_idle()
        await other.delete_chat("chat", tenant="ann")
        assert await polling == ""


async def test_poll_notices_recreated_chat_of_same_size() -> None:
    async with virtual_time_client() as client, AiSdkChats(client) as chats:
        old_id = await add_message(chats)
        assert await poll(chats, "") == old_id
        await chats.delete_chat("chat", tenant="ann")
        new_id = await add_message(chats)
        assert await poll(chats, old_id) == new_id


async def test_idle_polls_share_one_watch_and_cost_one_request_each() -> None:
    async with virtual_time_client() as client, AiSdkChats(client) as chats:
        newest_ids = {tenant: await add_message(chats, tenant=tenant) for tenant in ("ann", "bob")}
        counts = count_reads(client)

        async def poll_all() -> None:
            await asyncio.gather(
                *(get_changes(chats, "chat", after, user=tenant) for tenant, after in newest_ids.items())
            )

        await poll_all()
        assert counts["watch_changes"] == 1
        counts.clear()
        await poll_all()
        assert counts == {"head": 2}


async def test_waiting_poll_holds_none_of_its_users_resources(monkeypatch: Any) -> None:
    monkeypatch.setattr(user_limits, "LARGE_REQUEST_BYTES", 0)
    limits = ChatLimits(max_open_requests=1, max_bytes=1)
    async with virtual_time_client() as client, AiSdkChats(client, limits=limits) as chats:
        polling = asyncio.create_task(poll(chats, await add_message(chats)))
        await wait_until_idle()
        assert (await get_history(chats, "chat")).status_code == 200
        assert not polling.done()
        await polling


async def test_poll_finds_change_that_watch_missed_when_its_token_expired() -> None:
    has_changed = asyncio.Event()

    async def expire(watch: Any) -> None:
        watching = asyncio.create_task(watch())
        await wait_until_idle()
        watching.cancel()
        await has_changed.wait()
        raise AuthenticationError("the token has expired")

    async with virtual_time_client() as client, AiSdkChats(client) as chats:
        intercept_next(client, "watch_changes", expire)
        polling = asyncio.create_task(poll(chats, ""))
        await wait_until_idle()
        await wait_until_idle()
        newest_id = await add_message(chats)
        assert not polling.done()
        has_changed.set()
        assert await polling == newest_id


async def test_new_watch_wakes_waiters_one_at_a_time() -> None:
    async def wait(path: str) -> float:
        with watcher.register(path) as waiter:
            await waiter.wait()
        return loop_time()

    async with virtual_time_client() as client:
        watcher = ChatWatcher(client)
        first_s, second_s = await asyncio.gather(wait("tenants/a/chat"), wait("tenants/b/chat"))
        await watcher.close()
    assert second_s - first_s == pytest.approx(WAKE_INTERVAL_S)


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=60)
async def test_watch_covers_all_shards_and_needs_list_scope(tmp_path: Path) -> None:
    key = "ab" * 32
    auth_file = tmp_path / "auth.toml"
    auth_file.write_text(f'[signing]\nkeys = ["{key}"]\n[limits]\nlive-reads = 4\n')
    auth_file.chmod(0o600)

    async def check(name: str, target: str) -> None:
        token = tokens.mint(key, read="tenants/")
        async with Client(target, token=lambda: token) as client, AiSdkChats(client) as chats:
            with pytest.raises(PermissionDeniedError, match="needs the scope list:tenants/"):
                await poll(chats, "")
            token = tokens.mint(key, allow=["all:tenants/"])
            tenants = [f"{name}-{index}" for index in range(8)]
            polls = asyncio.gather(*(poll(chats, "", tenant) for tenant in tenants))
            newest_ids = [await add_message(chats, tenant=tenant) for tenant in tenants]
            assert await polls == newest_ids

    with running_server("--shards", "2", auth_file=str(auth_file)) as node:
        await check("grpc", f"{LOOPBACK}:{node.ports['grpc']}")
        await check("http", node.url)
