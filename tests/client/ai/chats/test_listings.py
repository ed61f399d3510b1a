"""The listings that the sidebars of a tenant share. client/js/test/chat_listings.test.mjs tests the same rules."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from starlette.responses import Response

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats
from durable_streams_client.ai.chats import user_limits
from durable_streams_client.ai.chats.backend import LIST_LINGER_S, POLL_TIMEOUT_S
from durable_streams_client.ai.chats.listings import MAX_AGE_S
from durable_streams_client.ai.chats.user_limits import ChatLimits
from durable_streams_client.errors import UnavailableError
from tests.client.ai.apps import wait_until_idle
from tests.client.ai.chats.test_routes import answer
from tests.client.ai.chats.test_user_limits import each_backend, question
from tests.client.integrations.embedded import virtual_time_client
from tests.support.chats import TENANT, Helper, dispatch, post_messages

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]

MEMBERS = [f"member-{index}" for index in range(5)]


class Application:
    """A backend whose watch the test controls. Each listing reads at once, and returns when ``gate`` is set."""

    def __init__(self, client: Client, chats: Helper) -> None:
        self.chats = chats
        self.listing_count = 0
        self.errors: list[Exception] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self._list_streams = client.list
        client.list = self._list
        client.session.transport.watch_changes = self._watch

    async def _list(self, *args: Any, **options: Any) -> AsyncIterator[Any]:
        self.listing_count += 1
        streams = [stream async for stream in self._list_streams(*args, **options)]
        await self.gate.wait()
        if self.errors:
            raise self.errors.pop()
        for stream in streams:
            yield stream

    async def _watch(self, _prefix: str, on_change: Any) -> None:
        self.report = on_change
        await asyncio.Event().wait()

    async def request(self, after: str = "", user: str = "bob", tenant: str = TENANT) -> asyncio.Task[Response]:
        task = asyncio.create_task(dispatch(self.chats, "GET", query={"after": after}, user=user, tenant=tenant))
        await wait_until_idle()
        return task

    async def read_version(self) -> str:
        response = await (await self.request())
        return json.loads(bytes(response.body))["version"]

    async def add_chat(self, chat_id: str) -> str:
        """Store a chat without an event of the watch, and return its path."""
        await self.chats.update_messages(chat_id, lambda _: [question(self.chats, "Hi")], tenant=TENANT)
        return self.chats.stream_path(chat_id, tenant=TENANT)


@asynccontextmanager
async def open_application(backend: type[Helper] = AiSdkChats, **options: Any) -> AsyncIterator[Application]:
    async with virtual_time_client() as client, backend(client, **options) as chats:
        yield Application(client, chats)


async def read_ids(request: asyncio.Task[Response]) -> list[str]:
    response = await request
    assert response.status_code == 200
    return sorted(chat["id"] for chat in json.loads(bytes(response.body))["chats"])


@pytest.mark.parametrize("is_reconnection", [False, True])
async def test_polls_share_one_listing_for_each_change(is_reconnection: bool) -> None:
    async with open_application() as app:
        version = await app.read_version()
        polls = [await app.request(version, user) for user in MEMBERS]
        assert app.listing_count == 2
        path = await app.add_chat("a")
        app.report(None if is_reconnection else path)
        for poll in polls:
            assert await read_ids(poll) == ["a"]
        assert app.listing_count == 3


@pytest.mark.parametrize("after", ["", "old"])
async def test_requests_during_listing_share_next_one(after: str) -> None:
    async with open_application() as app:
        app.gate.clear()
        first = await app.request(after)
        await app.add_chat("a")
        later = [await app.request(after, user) for user in MEMBERS]
        stranger = await app.request(after, tenant="other")
        assert app.listing_count == 2
        app.gate.set()
        assert await read_ids(first) == []
        assert await read_ids(stranger) == []
        for request in later:
            assert await read_ids(request) == ["a"]
        assert app.listing_count == 3


async def test_change_during_listing_ends_poll() -> None:
    async with open_application() as app:
        version = await app.read_version()
        app.gate.clear()
        poll = await app.request(version)
        app.report(await app.add_chat("a"))
        app.gate.set()
        assert await read_ids(poll) == ["a"]


async def test_poll_that_cannot_read_reports_an_outage() -> None:
    async with open_application() as app:
        version = await app.read_version()
        app.gate.clear()
        response = await (await app.request(version))
        app.gate.set()
        assert response.status_code == 503


async def test_kept_listing_serves_successive_polls_until_its_maximum_age() -> None:
    async with open_application() as app:
        version = await app.read_version()
        for _ in range(int(MAX_AGE_S / POLL_TIMEOUT_S)):
            poll = await app.request(version)
            await app.add_chat("a")
            assert (await poll).status_code == 204
            await asyncio.sleep(LIST_LINGER_S / 2)
        assert await read_ids(await app.request(version)) == ["a"]


async def test_listing_is_not_kept_after_last_sidebar_has_closed() -> None:
    async with open_application() as app:
        version = await app.read_version()
        await (await app.request(version))
        await asyncio.sleep(2 * LIST_LINGER_S)
        await app.add_chat("a")
        assert await read_ids(await app.request(version)) == ["a"]


async def test_failed_listing_is_not_kept() -> None:
    async with open_application() as app:
        app.errors.append(UnavailableError("no leader"))
        failed = await dispatch(app.chats, "GET", query={"after": "old"})
        assert failed.status_code == 503
        assert await read_ids(await app.request("old")) == []


async def test_limit_and_cancellation_do_not_fail_other_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_limits, "LARGE_REQUEST_BYTES", 1)
    async with (
        open_application(limits=ChatLimits(max_bytes=1)) as app,
        app.chats._limits.admit(TENANT, "limited", is_urgent=False) as meter,
    ):
        meter.add_memory(b"[]")
        app.gate.clear()
        await app.request()
        cancelled = await app.request(user="cancelled")
        limited = await app.request(user="limited")
        other = await app.request(user="other")
        cancelled.cancel()
        app.gate.set()
        assert (await limited).status_code == 429
        assert await read_ids(other) == []


async def test_shutdown_ends_running_and_queued_listings() -> None:
    async with open_application() as app:
        app.gate.clear()
        requests = [await app.request(), await app.request()]
    assert [response.status_code for response in await asyncio.gather(*requests)] == [503, 503]


@each_backend
async def test_question_waits_for_its_title_but_not_for_listing(backend: type[Helper]) -> None:
    async with virtual_time_client() as client, backend(client) as chats:
        app = Application(client, chats)
        app.gate.clear()
        stream = client.stream(chats.stream_path("a", tenant=TENANT))
        for index in range(3):  # The third response makes the stream of the first one obsolete.
            message = {**question(chats, "Hi"), "id": f"question-{index}"}
            body = {"messages": [*await chats.messages("a", tenant=TENANT), message]}
            response = await post_messages(chats, "a", body, lambda context: answer(chats, context, "Hello"))
            assert response.status_code < 300
            assert (await stream.head()).metadata["title"] == "Hi"
            await wait_until_idle()
        app.gate.set()
