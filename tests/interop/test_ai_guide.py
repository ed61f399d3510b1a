"""The agents of ``docs/guides/ai.md``. The page's other code runs in the ``docs`` part, which lacks pydantic-ai."""

import json
import re
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import FastAPI

from durable_streams_client import Client
from durable_streams_client.ai import ChatSessions, UIMessageStreams, chat_completions_prompt
from tests.support.server_process import LOOPBACK, ROOT, running_server

pytestmark = pytest.mark.nightly(part="interop")


def read_examples() -> list[str]:
    section = (ROOT / "docs/guides/ai.md").read_text().partition("## Run an agent")[2].partition("\n## ")[0]
    return re.findall(r"^```python\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


@pytest.fixture
def target() -> Iterator[str]:
    with running_server("--in-memory") as node:
        yield f"{LOOPBACK}:{node.ports['grpc']}"


async def test_agent_runs_tool_for_both_frontends(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # These imports would slow down the collection of every tier.
    from pydantic_ai.models.test import TestModel
    from pydantic_ai.ui.vercel_ai import VercelAIAdapter

    client = Client(target)
    sessions = ChatSessions(client)
    streams = UIMessageStreams(client)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    monkeypatch.setitem(sys.modules, "app", SimpleNamespace(app=FastAPI(), authenticate=lambda: "ann", chats=sessions))
    tanstack_body = {"messages": [{"id": "m", "role": "user", "parts": [{"type": "text", "content": "Add"}]}]}
    ai_sdk_message = {"id": "m", "role": "user", "parts": [{"type": "text", "text": "Add"}]}
    ai_sdk_body = {"id": "sum", "trigger": "submit-message", "messages": [ai_sdk_message]}
    names: dict[str, Any] = {"json": json, "VercelAIAdapter": VercelAIAdapter, "body": ai_sdk_body}
    for example in read_examples():
        exec(example, names)

    async with client:
        with names["agent"].override(model=TestModel(custom_output_text="Done")):
            async with sessions, streams:
                await names["send"]("sum", tanstack_body, "ann")
                await streams.send_response("sum", ai_sdk_body, names["generate"], tenant="ann")
        for chats in (sessions, streams):
            prompt = chat_completions_prompt(await chats.messages("sum", tenant="ann"))
            assert [message["content"] for message in prompt] == ["Add", None, "0", "Done"]
