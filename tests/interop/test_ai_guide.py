"""The agents of ``docs/guides/ai.md``. Unlike in the ``docs`` part, the model calls their tool."""

import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import FastAPI

from durable_streams_client import Client
from durable_streams_client.ai import AiSdkChats, TanStackChats, chat_completions_prompt
from tests.client.ai.apps import browser_for
from tests.support import doc_blocks
from tests.support.chats import post_messages
from tests.support.server_process import LOOPBACK, running_server

pytestmark = pytest.mark.nightly(part="interop")


@pytest.fixture
def target() -> Iterator[str]:
    with running_server("--in-memory") as node:
        yield f"{LOOPBACK}:{node.ports['grpc']}"


async def test_agent_runs_tool_for_both_frontends(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # This import would slow down the collection of every tier.
    from pydantic_ai.models.test import TestModel

    client = Client(target)
    tanstack_chats = TanStackChats(client)
    ai_sdk_chats = AiSdkChats(client)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    app = SimpleNamespace(app=FastAPI(), authenticate=lambda: "ann")
    app.app.state.chats = tanstack_chats
    monkeypatch.setitem(sys.modules, "app", app)
    tanstack_body = {"messages": [{"id": "m", "role": "user", "parts": [{"type": "text", "content": "Add"}]}]}
    ai_sdk_message = {"id": "m", "role": "user", "parts": [{"type": "text", "text": "Add"}]}
    ai_sdk_body = {"trigger": "submit-message", "messages": [ai_sdk_message]}
    names: dict[str, Any] = {}
    exec(doc_blocks.read_file("docs/guides/ai.md", "agent.py"), names)
    for block in doc_blocks.read_inputs("docs/guides/ai.md", "ai-sdk-agent"):
        exec(block.code, names)

    async with client:
        with names["agent"].override(model=TestModel(custom_output_text="Done")):
            async with tanstack_chats, ai_sdk_chats, browser_for(app.app) as browser:
                (await browser.post("/api/agent/sum", json=tanstack_body)).raise_for_status()
                await post_messages(ai_sdk_chats, "sum", ai_sdk_body, names["generate"], user="ann")
        for chats in (tanstack_chats, ai_sdk_chats):
            prompt = chat_completions_prompt(await chats.messages("sum", tenant="ann"))
            assert [message["content"] for message in prompt] == ["Add", None, "0", "Done"]
