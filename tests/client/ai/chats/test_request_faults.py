"""Faults at each request of a backend to the cluster, in virtual time: a recreated chat, and a faulty proxy."""

import asyncio
import contextlib
import itertools
import json
import logging
import math
from collections.abc import AsyncIterator, Iterator
from typing import Any

import httpx
import pytest

from durable_streams_client import Client, DurableStreamError, Page
from durable_streams_client.ai import AiSdkChats, TanStackChats, ag_ui_events, ui_message_chunks
from durable_streams_client.ai.chats.answer_writer import LEASE_DURATION_S
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.types import AsgiApp
from tests.client.fake_transport import MisroutingProxy, hide_stream_id, make_client
from tests.client.integrations.embedded import list_paths
from tests.support.chats import TENANT, Helper, dispatch, get_history, post_messages, post_stop, read_prompt
from tests.support.httpx_bridge import HttpxClient, create_asgi_client
from tests.support.virtual_time_node import start_node

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]

CHAT_ID = "c"
SETTLE_S = LEASE_DURATION_S + 5
"""A duration after which every answer has ended, and every abandoned lease has expired."""


@contextlib.asynccontextmanager
async def run_node() -> AsyncIterator[AsgiApp]:
    """Yield the application of a node that expires leases."""
    node = await start_node()
    expiry = asyncio.create_task(node.streams.leases.run())
    try:
        yield node.app
    finally:
        expiry.cancel()


def question(chats: Helper, text: str) -> dict[str, Any]:
    field = "content" if isinstance(chats, TanStackChats) else "text"
    return {"id": text, "role": "user", "parts": [{"type": "text", field: text}]}


async def ask(chats: Helper) -> int:
    """Send the second question of the chat, and return the HTTP status."""

    async def call_model() -> AsyncIterator[Any]:
        yield {"choices": [{"index": 0, "delta": {"content": "An "}}]}
        await asyncio.sleep(1.5)  # The writer sends a heartbeat meanwhile.
        yield {"choices": [{"index": 0, "delta": {"content": "answer"}, "finish_reason": "stop"}]}

    def generate(_context: object) -> Any:
        if isinstance(chats, TanStackChats):
            return ag_ui_events(call_model(), CHAT_ID)
        return ui_message_chunks(call_model())

    body = {"messages": [question(chats, "first"), question(chats, "second")]}
    return (await post_messages(chats, CHAT_ID, body, generate)).status_code


async def stop(chats: Helper, writer: Helper) -> int:
    """Stop the answer that another backend writes, and return the HTTP status."""
    history = json.loads(bytes((await get_history(writer, CHAT_ID)).body))
    return (await post_stop(chats, CHAT_ID, history["responseId"])).status_code


class ReplyDropper:
    """A response hook that loses one reply after a number of others."""

    def __init__(self, reply_count: int) -> None:
        self._replies_left = reply_count

    @property
    def has_dropped(self) -> bool:
        return self._replies_left < 0

    async def __call__(self, _response: httpx.Response) -> None:
        self._replies_left -= 1
        if self._replies_left == -1:
            raise httpx.ReadError("the connection was reset")


class ChatReplacer:
    """A request hook that replaces the chat after a number of requests."""

    def __init__(self, client: Client, chats: Helper, request_count: int) -> None:
        self._client = client
        self._chats = chats
        self._requests_left = request_count
        self._lock = asyncio.Lock()
        self.new_log: Page | None = None

    async def __call__(self, _request: httpx.Request) -> None:
        async with self._lock:
            if self._requests_left == 0:
                await self.replace("new")
                self.new_log = await self.read_log()
            self._requests_left -= 1

    async def replace(self, text: str) -> None:
        await self._chats.delete_chat(CHAT_ID, tenant=TENANT)
        await self._chats.update_messages(CHAT_ID, lambda _: [question(self._chats, text)], tenant=TENANT)

    async def read_log(self) -> Page:
        paths = await list_paths(self._client)
        return await self._client.stream(paths[0]).read()


class EmptyChatReplacer(ChatReplacer):
    """A request hook that replaces the chat with an empty one, as an open page or the start of a question does."""

    async def replace(self, text: str) -> None:
        await super().replace(text)
        (path,) = await list_paths(self._client)
        stream = self._client.stream(path, content_type="application/json")
        await stream.delete()
        await stream.create()


@contextlib.contextmanager
def allow_refusal(is_allowed: bool) -> Iterator[None]:
    """Let a backend refuse a request for lack of the stream ID."""
    try:
        yield
    except DurableStreamError as error:
        if not (is_allowed and "lacks the Stream-Id header" in str(error)):
            raise


@pytest.mark.parametrize("is_id_hidden", [False, True], ids=["direct", "hidden-id"])
@pytest.mark.parametrize("action", ["send", "stop"])
@pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])
async def test_new_chat_gets_nothing_from_deleted_one(
    backend: type[Helper], action: str, is_id_hidden: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with run_node() as app, Client(app) as other_client, backend(other_client) as other:
        # A question belongs to the chat that its first request reads.
        for request_count in itertools.count(1 if action == "send" else 0):
            replacer = ChatReplacer(other_client, other, request_count)
            await replacer.replace("first")
            http_client = create_asgi_client(app)
            http_client.event_hooks["request"] = [replacer]
            if is_id_hidden:
                http_client.event_hooks["response"] = [hide_stream_id]
            transport = HttpTransport("http://node", client=HttpxClient(http_client))
            async with make_client(transport) as client, backend(client) as chats:
                with allow_refusal(is_id_hidden and backend is TanStackChats):
                    if action == "send":
                        assert await ask(chats) in (200, 202, 409)
                    else:
                        await ask(other)
                        assert await stop(chats, other) == 204
                await asyncio.sleep(SETTLE_S)
            if replacer.new_log is None:
                break
            assert (await replacer.read_log()).json() == replacer.new_log.json(), f"after {request_count} requests"
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])
async def test_empty_new_chat_gets_no_refused_question_and_no_endless_answer(backend: type[Helper]) -> None:
    async with run_node() as app, Client(app) as other_client, backend(other_client) as other:
        for request_count in itertools.count(1):
            replacer = EmptyChatReplacer(other_client, other, request_count)
            await replacer.replace("first")
            http_client = create_asgi_client(app)
            http_client.event_hooks["request"] = [replacer]
            transport = HttpTransport("http://node", client=HttpxClient(http_client))
            async with make_client(transport) as client, backend(client) as chats:
                status = await ask(chats)
                await asyncio.sleep(SETTLE_S)
            if replacer.new_log is None:
                assert status in (200, 202)
                break
            history = json.loads(bytes((await get_history(other, CHAT_ID)).body))
            assert not history.get("isPending"), f"after {request_count} requests"
            if status not in (200, 202):
                assert (status, history["messages"]) == (409, []), f"after {request_count} requests"


@pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])
async def test_answer_survives_any_lost_reply(backend: type[Helper]) -> None:
    async with run_node() as app, Client(app) as other_client, backend(other_client) as other:
        for reply_count in itertools.count():
            await other.delete_chat(CHAT_ID, tenant=TENANT)
            await other.update_messages(CHAT_ID, lambda _: [question(other, "first")], tenant=TENANT)
            dropper = ReplyDropper(reply_count)
            http_client = create_asgi_client(app)
            http_client.event_hooks["response"] = [dropper]
            transport = HttpTransport("http://node", client=HttpxClient(http_client))
            async with make_client(transport) as client, backend(client) as chats:
                assert await ask(chats) in (200, 202)
                await asyncio.sleep(SETTLE_S)
            prompt = await read_prompt(other, CHAT_ID)
            assert prompt[-1] == {"role": "assistant", "content": "An answer"}, f"after {reply_count} replies"
            if not dropper.has_dropped:
                break


@pytest.mark.parametrize("is_forwarded", [False, True], ids=["request-lost", "response-lost"])
@pytest.mark.parametrize("action", ["load", "send", "stop", "delete"])
@pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])
async def test_no_404_from_proxy_causes_false_success(backend: type[Helper], action: str, is_forwarded: bool) -> None:
    async with run_node() as app, Client(app) as other_client, backend(other_client) as other:
        for request_count in itertools.count():
            await other.delete_chat(CHAT_ID, tenant=TENANT)
            await other.update_messages(CHAT_ID, lambda _: [question(other, "first")], tenant=TENANT)
            proxy = MisroutingProxy(app)
            proxy.misroute(1, after=request_count, is_forwarded=is_forwarded)
            async with make_client(proxy.create_transport()) as client, backend(client) as chats:
                match action:
                    case "load":
                        assert await read_prompt(chats, CHAT_ID) == [{"role": "user", "content": "first"}]
                    case "send":
                        assert await ask(chats) in (200, 202)
                        await asyncio.sleep(SETTLE_S)
                        texts = [message["content"] for message in await read_prompt(other, CHAT_ID)]
                        if texts != ["first", "second", "An answer"]:
                            # A producer without a stream ID cannot resend its first batch, so the page shows an error.
                            answer = (await other.messages(CHAT_ID, tenant=TENANT))[-1]
                            assert (texts, answer["metadata"]["responseStatus"]) == (["first", "second"], "failed")
                    case "stop":
                        await ask(other)
                        assert await stop(chats, other) == 204
                        await asyncio.sleep(SETTLE_S)
                        assert (await read_prompt(other, CHAT_ID))[-1]["content"] != "An answer"
                    case "delete":
                        response = await dispatch(chats, "DELETE", CHAT_ID)
                        if response.status_code == 503:  # The SDK never resends a deletion, but the user can.
                            response = await dispatch(chats, "DELETE", CHAT_ID)
                        assert response.status_code == 204
                        assert await list_paths(other_client) == []
            if not proxy.has_misrouted:
                break


@pytest.mark.parametrize("backend", [AiSdkChats, TanStackChats])
async def test_new_backend_reports_outage_if_proxy_answers_every_request_with_404(backend: type[Helper]) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    proxy.misroute(math.inf)
    async with make_client(proxy.create_transport()) as client, backend(client) as chats:
        assert (await post_stop(chats, CHAT_ID, "0" * 32)).status_code == 503
        assert (await get_history(chats, CHAT_ID)).status_code == 503
        assert (await dispatch(chats, "DELETE", CHAT_ID)).status_code == 503
        assert (await dispatch(chats, "GET")).status_code == 503
