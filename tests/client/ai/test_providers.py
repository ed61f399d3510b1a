"""Conversion of provider events to frontend chunks. The fake events have only the fields that are read."""

import asyncio
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace as Event
from typing import Any

import pytest

from durable_streams_client.ai.providers import ag_ui_events, ui_message_chunks
from durable_streams_client.errors import ModelError


def completion(finish: str | None = None, **delta: Any) -> Event:
    fields = {"content": None, "tool_calls": None, **delta}
    return Event(choices=[Event(delta=Event(**fields), finish_reason=finish)])


def tool_call(index: int, name: str | None, arguments: str, id_: str | None = None) -> Event:
    return Event(index=index, id=id_ or (name and f"id-{name}"), function=Event(name=name, arguments=arguments))


COMPLETIONS = [
    completion(reasoning_content="hm"),
    completion(content="He"),
    completion(content="llo"),
    completion(tool_calls=[tool_call(0, "look", "")]),
    completion(tool_calls=[tool_call(0, None, '{"a"')]),
    completion(tool_calls=[tool_call(0, None, ":1}", "id-look")]),  # SGLang repeats the ID.
    completion(tool_calls=[tool_call(1, "wait", "")]),
    completion("tool_calls"),
    Event(choices=[]),  # A usage event.
]


def function_call_added(name: str) -> Event:
    item = Event(type="function_call", id=f"item-{name}", call_id=f"id-{name}", name=name)
    return Event(type="response.output_item.added", item=item)


RESPONSES = [
    Event(type="response.created"),
    Event(type="response.reasoning_summary_text.delta", item_id="reasoning", delta="hm"),
    Event(type="response.output_item.added", item=Event(type="message")),
    Event(type="response.output_text.delta", item_id="text", delta="He"),
    Event(type="response.output_text.delta", item_id="text", delta="llo"),
    function_call_added("look"),
    Event(type="response.function_call_arguments.delta", item_id="item-look", delta='{"a"'),
    Event(type="response.function_call_arguments.delta", item_id="item-look", delta=":1}"),
    function_call_added("wait"),
    Event(type="response.completed", response=Event(status="completed")),
]


def tool_use_start(index: int, name: str) -> Event:
    return Event(
        type="content_block_start", index=index, content_block=Event(type="tool_use", id=f"id-{name}", name=name)
    )


def block_delta(index: int, kind: str, **fields: str) -> Event:
    return Event(type="content_block_delta", index=index, delta=Event(type=kind, **fields))


MESSAGES = [
    Event(type="message_start"),
    block_delta(0, "thinking_delta", thinking="hm"),
    block_delta(0, "signature_delta", signature="x"),
    Event(type="content_block_start", index=1, content_block=Event(type="text")),
    block_delta(1, "text_delta", text="He"),
    block_delta(1, "text_delta", text="llo"),
    tool_use_start(2, "look"),
    block_delta(2, "input_json_delta", partial_json='{"a"'),
    block_delta(2, "input_json_delta", partial_json=":1}"),
    tool_use_start(3, "wait"),
    Event(type="message_delta", delta=Event(stop_reason="tool_use")),
    Event(type="message_stop"),
]


def convert(converter: Callable[[AsyncIterator[Any]], AsyncIterator[Any]], events: list[Any]) -> list[Any]:
    async def source() -> AsyncIterator[Any]:
        for event in events:
            yield event

    async def main() -> list[Any]:
        return [dict(chunk) async for chunk in converter(source())]

    return asyncio.run(main())


@pytest.mark.parametrize("events", [COMPLETIONS, RESPONSES, MESSAGES], ids=["completions", "responses", "messages"])
def test_converts_to_ui_message_chunks(events: list[Any]) -> None:
    chunks = convert(lambda source: ui_message_chunks(source, "m"), events)
    block_ids = {chunk["id"] for chunk in chunks if "id" in chunk}
    reasoning, text = sorted(block_ids)
    look_call = {"toolCallId": "id-look", "toolName": "look"}
    wait_call = {"toolCallId": "id-wait", "toolName": "wait"}
    assert chunks == [
        {"type": "start", "messageId": "m"},
        {"type": "start-step"},
        {"type": "reasoning-start", "id": reasoning},
        {"type": "reasoning-delta", "id": reasoning, "delta": "hm"},
        {"type": "reasoning-end", "id": reasoning},
        {"type": "text-start", "id": text},
        {"type": "text-delta", "id": text, "delta": "He"},
        {"type": "text-delta", "id": text, "delta": "llo"},
        {"type": "text-end", "id": text},
        {"type": "tool-input-start", **look_call},
        {"type": "tool-input-delta", "toolCallId": "id-look", "inputTextDelta": '{"a"'},
        {"type": "tool-input-delta", "toolCallId": "id-look", "inputTextDelta": ":1}"},
        {"type": "tool-input-available", **look_call, "input": {"a": 1}},
        {"type": "tool-input-start", **wait_call},
        {"type": "tool-input-available", **wait_call, "input": {}},
        {"type": "finish-step"},
        {"type": "finish", "finishReason": "tool-calls"},
    ]


@pytest.mark.parametrize("events", [COMPLETIONS, RESPONSES, MESSAGES], ids=["completions", "responses", "messages"])
def test_converts_to_ag_ui_events(events: list[Any]) -> None:
    chunks = convert(lambda source: ag_ui_events(source, "t", "r"), events)
    run = {"threadId": "t", "runId": "r"}
    assert (chunks[0], chunks[-1]) == (
        {"type": "RUN_STARTED", **run},
        {"type": "RUN_FINISHED", **run, "finishReason": "tool_calls"},
    )
    assert [chunk["type"] for chunk in chunks[1:-1]] == [
        *("REASONING_START", "REASONING_MESSAGE_START", "REASONING_MESSAGE_CONTENT"),
        *("REASONING_MESSAGE_END", "REASONING_END"),
        *("TEXT_MESSAGE_START", "TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_END"),
        *("TOOL_CALL_START", "TOOL_CALL_ARGS", "TOOL_CALL_ARGS", "TOOL_CALL_END"),
        *("TOOL_CALL_START", "TOOL_CALL_END"),
    ]
    assert "".join(chunk["delta"] for chunk in chunks if chunk["type"] == "TEXT_MESSAGE_CONTENT") == "Hello"
    assert len({chunk["messageId"] for chunk in chunks if chunk["type"].startswith("TEXT")}) == 1


def test_raises_provider_errors() -> None:
    failed = Event(type="response.failed", response=Event(error="overloaded"))
    for event in (failed, Event(type="error", message="overloaded")):
        with pytest.raises(ModelError, match="overloaded"):
            convert(ui_message_chunks, [event])


def test_reports_invalid_tool_arguments() -> None:
    chunks = convert(ui_message_chunks, [completion(tool_calls=[tool_call(0, "look", '{"a')])])
    assert next(chunk for chunk in chunks if chunk["type"] == "tool-input-error")["input"] == '{"a'
