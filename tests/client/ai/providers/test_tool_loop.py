"""Responses with several model calls and server tools."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from durable_streams_client.ai import ToolLoop, ag_ui_events, chat_completions_prompt, ui_message_chunks
from durable_streams_client.ai.chunks import iter_chunks, open_source
from durable_streams_client.ai.tanstack_messages import MessageBuilder
from tests.client.ai.providers.pages import check_ag_ui_order, collect

ANSWER = {"content": "Done."}


class Model:
    """A client that answers each request with the next delta. It also serves as the stream."""

    def __init__(self, *deltas: Any) -> None:
        self._deltas = iter(deltas)
        self.prompts: list[Any] = []
        self.close_count = 0
        self.loop = ToolLoop(self.create, [], {"invert": invert}, max_steps=3)

    async def create(self, *, messages: list[Any]) -> "Model":
        self.prompts.append(messages)
        return self

    async def __aiter__(self) -> AsyncIterator[Any]:
        choice = {"delta": next(self._deltas), "finish_reason": "stop"}
        yield {"choices": [choice], "usage": {"prompt_tokens": 2, "completion_tokens": 1}}

    async def close(self) -> None:
        self.close_count += 1


async def invert(x: int) -> float:
    return 1 / x


def call(*names: str, arguments: str = '{"x": 2}') -> Any:
    calls = [
        {"index": i, "id": name, "function": {"name": name, "arguments": arguments}} for i, name in enumerate(names)
    ]
    return {"content": "Wait.", "tool_calls": calls}


async def test_joins_steps_into_one_message() -> None:
    model = Model(call("invert"), ANSWER)
    chunks, _ = await collect(ui_message_chunks(model.loop))
    outline = [chunk["type"] for chunk in chunks if not chunk["type"].startswith(("text", "tool-input"))]
    assert " ".join(outline) == "start start-step tool-output-available finish-step start-step finish-step finish"
    assert chunks[-1]["messageMetadata"] == {"usage": {"inputTokens": 4, "outputTokens": 2, "totalTokens": 6}}
    assert [message["content"] for message in model.prompts[1]] == ["Wait.", "0.5"]


async def test_stored_run_yields_prompt_that_model_saw() -> None:
    model, history = Model(call("invert"), call("invert", arguments='{"x": 0}'), ANSWER), MessageBuilder()
    events, _ = await collect(ag_ui_events(model.loop, "chat"))
    check_ag_ui_order(events)
    for event in events:
        history.apply(event)
    assert chat_completions_prompt(history.messages) == [*model.prompts[2], {"role": "assistant", **ANSWER}]


async def test_leaves_only_other_tools_to_page() -> None:
    model = Model(call("locate", "invert"))
    events, _ = await collect(ag_ui_events(model.loop, "chat"))
    assert [event["value"]["toolName"] for event in events if event["type"] == "CUSTOM"] == ["locate"]
    assert len(model.prompts) == 1


@pytest.mark.parametrize("arguments", ['{"x": 0}', '{"y": 1}', "[]", "{"])
async def test_reports_failed_calls_to_model_until_step_limit(arguments: str) -> None:
    model = Model(*[call("invert", arguments=arguments)] * 4)
    await collect(ui_message_chunks(model.loop))
    assert len(model.prompts) == 3
    assert model.prompts[-1][-1]["content"].startswith('{"error":"The tool')


async def test_closes_stream_when_reader_leaves() -> None:
    model = Model(ANSWER)
    async with open_source(iter_chunks(ui_message_chunks(model.loop))) as chunks:
        async for chunk in chunks:
            if chunk["type"] == "text-delta":
                break
    assert model.close_count == 1
