"""The end of a member's access to another member's answer, in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import httpx
import pytest
from fastapi import Cookie, FastAPI, HTTPException, Request

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats
from durable_streams_client.ai.ai_sdk.access import ACCESS_ENDED_TEXT
from durable_streams_client.ai.chats.chunks import SseParser
from tests.client.ai.apps import FakeResponse, wait_until_idle
from tests.support import doc_blocks
from tests.support.chats import get_stream, post_messages
from tests.support.virtual_time_node import start_node

pytestmark = [pytest.mark.loop("virtual", timeout_s=3600), pytest.mark.usefixtures("inline_threads")]

TENANT = "org-1"
ACCESS_ERROR = {"type": "error", "errorText": ACCESS_ENDED_TEXT}


class Team:
    """A chat in which Ann's answer is in flight."""

    def __init__(self, chats):
        self.chats = chats
        self.source = FakeResponse()

    async def ask(self, **options):
        body = {"messages": [{"id": "q", "role": "user", "parts": [{"type": "text", "text": "Hi"}]}]}
        self.source.emit({"type": "text-start", "id": "t"}, {"type": "text-delta", "id": "t", "delta": "Earlier"})
        return await post_messages(self.chats, "c", body, lambda _: self.source, tenant=TENANT, user="ann", **options)

    async def follow(self, user, **options):
        return start_reading(await get_stream(self.chats, "c", tenant=TENANT, user=user, **options))

    def finish(self):
        self.source.emit({"type": "text-delta", "id": "t", "delta": "Later"}, None)


def start_reading(response):
    async def read():
        parser = SseParser()
        return [chunk async for data in response.body_iterator for chunk in parser.feed(data)]

    return asyncio.create_task(read())


@asynccontextmanager
async def open_team():
    node = await start_node()
    async with Client(node.app) as client, AiSdkChats(client, drain_timeout_s=0) as chats:
        yield Team(chats)


def refuse_login():
    raise HTTPException(401)


@pytest.mark.parametrize(
    ("has_access", "duration_s", "is_logged"),
    [
        (lambda: False, 5, False),
        (lambda: asyncio.sleep(0, None), 5, False),
        (refuse_login, 5, False),
        (lambda: 1 / 0, 5, True),
        (asyncio.Future, 15, True),
        (None, 60, False),
    ],
    ids=["false", "no user", "HTTP exception", "failure", "hang", "no check"],
)
async def test_stream_of_other_member_ends_with_error(has_access, duration_s, is_logged, caplog):
    async with open_team() as team:
        await team.ask()
        reading = await team.follow("bob", has_access=has_access)
        await asyncio.sleep(duration_s - 0.5)
        assert not reading.done()
        await asyncio.sleep(1)
        team.finish()
        chunks = await reading
        assert chunks[-1] == ACCESS_ERROR
        assert "Earlier" in str(chunks)
        assert "Later" not in str(chunks)
        assert "responseStatus': 'failed" not in str(chunks)  # With a final status, createChat would not resume.
        assert ("failed to check access" in caplog.text) == is_logged
        assert (await (await team.follow("bob")))[-1]["type"] == "finish"


async def test_check_repeats_until_answer_ends():
    async with open_team() as team:
        await team.ask()
        checks = []
        reading = await team.follow("bob", has_access=lambda: checks.append(1) or True)
        await asyncio.sleep(182)
        team.finish()
        assert (await reading)[-1]["type"] == "finish"
        await asyncio.sleep(60)
        assert len(checks) == 36


async def test_disconnect_ends_checks():
    async with open_team() as team:
        await team.ask()
        checks = []
        reading = await team.follow("bob", has_access=lambda: checks.append(1) or True)
        await asyncio.sleep(6)
        reading.cancel()
        await asyncio.sleep(60)
        assert len(checks) == 1


@pytest.mark.parametrize("has_access", [None, lambda: False], ids=["no check", "refusal"])
async def test_own_answer_is_never_ended(has_access):
    async with open_team() as team:
        sending = start_reading(await team.ask(has_access=has_access))
        resuming = await team.follow("ann", has_access=has_access)
        await asyncio.sleep(180)
        team.finish()
        assert (await sending)[-1]["type"] == "finish"
        assert (await resuming)[-1]["type"] == "finish"


async def test_documented_route_ends_stream_of_removed_member():
    logins = {"b": "bob"}

    async def authenticate(login):
        return logins.get(login)

    app = FastAPI()
    (block,) = doc_blocks.read_inputs("docs/guides/ai.md", "team-route")
    exec(block.code, {"app": app, "authenticate": authenticate, "generate": None, "Cookie": Cookie, "Request": Request})
    async with open_team() as team, httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        app.state.chats = team.chats
        await team.ask()
        await wait_until_idle()
        reading = asyncio.create_task(http.get("http://app/api/team/chat/c/stream", headers={"Cookie": "login=b"}))
        await asyncio.sleep(100)
        assert not reading.done()
        del logins["b"]
        await asyncio.sleep(6)
        team.finish()
        assert ACCESS_ENDED_TEXT in (await reading).text
