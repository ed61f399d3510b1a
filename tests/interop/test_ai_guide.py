"""The agents of ``docs/guides/ai.md``. Unlike in the ``docs`` part, the model calls their tool."""

import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import FastAPI

from durable_streams_client import Client
from durable_streams_client.ai import ChatSessions, UIMessageStreams, chat_completions_prompt
from tests.support import doc_blocks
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
    sessions = ChatSessions(client)
    streams = UIMessageStreams(client)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    routes = dict.fromkeys(("events", "history", "stop"), lambda: 0)
    app = SimpleNamespace(app=FastAPI(), authenticate=lambda: "ann", chats=sessions, **routes)
    monkeypatch.setitem(sys.modules, "app", app)
    tanstack_body = {"messages": [{"id": "m", "role": "user", "parts": [{"type": "text", "content": "Add"}]}]}
    ai_sdk_message = {"id": "m", "role": "user", "parts": [{"type": "text", "text": "Add"}]}
    ai_sdk_body = {"id": "sum", "trigger": "submit-message", "messages": [ai_sdk_message]}
    names: dict[str, Any] = {"body": ai_sdk_body}
    exec(doc_blocks.read_file("docs/guides/ai.md", "agent.py"), names)
    for block in doc_blocks.read_inputs("docs/guides/ai.md", "ai-sdk-agent"):
        exec(block.code, names)

    async with client:
        with names["agent"].override(model=TestModel(custom_output_text="Done")):
            async with sessions, streams:
                await names["send"]("sum", tanstack_body, "ann")
                await streams.send_response("sum", ai_sdk_body, names["generate"], tenant="ann")
        for chats in (sessions, streams):
            prompt = chat_completions_prompt(await chats.messages("sum", tenant="ann"))
            assert [message["content"] for message in prompt] == ["Add", None, "0", "Done"]
