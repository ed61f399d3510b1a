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


def call(index: int, name: str | None, arguments: str, id_: str | None = None) -> Event:
    return Event(index=index, id=id_ or (name and f"id-{name}"), function=Event(name=name, arguments=arguments))


COMPLETIONS = [
    completion(reasoning_content="hm"),
    completion(content="He"),
    completion(content="llo"),
    completion(tool_calls=[call(0, "look", "")]),
    completion(tool_calls=[call(0, None, '{"a"')]),
    completion(tool_calls=[call(0, None, ":1}", "id-look")]),  # SGLang repeats the ID.
    completion(tool_calls=[call(1, "wait", "")]),
    completion("tool_calls"),
    Event(choices=[]),  # A usage event.
]


def added(name: str) -> Event:
    item = Event(type="function_call", id=f"item-{name}", call_id=f"id-{name}", name=name)
    return Event(type="response.output_item.added", item=item)


RESPONSES = [
    Event(type="response.created"),
    Event(type="response.reasoning_summary_text.delta", item_id="reasoning", delta="hm"),
    Event(type="response.output_item.added", item=Event(type="message")),
    Event(type="response.output_text.delta", item_id="text", delta="He"),
    Event(type="response.output_text.delta", item_id="text", delta="llo"),
    added("look"),
    Event(type="response.function_call_arguments.delta", item_id="item-look", delta='{"a"'),
    Event(type="response.function_call_arguments.delta", item_id="item-look", delta=":1}"),
    added("wait"),
    Event(type="response.completed", response=Event(status="completed")),
]


def block(index: int, name: str) -> Event:
    return Event(
        type="content_block_start", index=index, content_block=Event(type="tool_use", id=f"id-{name}", name=name)
    )


def part(index: int, kind: str, **fields: str) -> Event:
    return Event(type="content_block_delta", index=index, delta=Event(type=kind, **fields))


MESSAGES = [
    Event(type="message_start"),
    part(0, "thinking_delta", thinking="hm"),
    part(0, "signature_delta", signature="x"),
    Event(type="content_block_start", index=1, content_block=Event(type="text")),
    part(1, "text_delta", text="He"),
    part(1, "text_delta", text="llo"),
    block(2, "look"),
    part(2, "input_json_delta", partial_json='{"a"'),
    part(2, "input_json_delta", partial_json=":1}"),
    block(3, "wait"),
    Event(type="message_delta", delta=Event(stop_reason="tool_use")),
    Event(type="message_stop"),
]


def read(make: Callable[[AsyncIterator[Any]], AsyncIterator[Any]], events: list[Any]) -> list[Any]:
    async def source() -> AsyncIterator[Any]:
        for event in events:
            yield event

    async def main() -> list[Any]:
        return [dict(chunk) async for chunk in make(source())]

    return asyncio.run(main())


@pytest.mark.parametrize("events", [COMPLETIONS, RESPONSES, MESSAGES], ids=["completions", "responses", "messages"])
def test_an_answer_for_vercels_sdk(events: list[Any]) -> None:
    found = read(lambda source: ui_message_chunks(source, "m"), events)
    names = {each["id"] for each in found if "id" in each}
    reasoning, text = sorted(names)
    look = {"toolCallId": "id-look", "toolName": "look"}
    wait = {"toolCallId": "id-wait", "toolName": "wait"}
    assert found == [
        {"type": "start", "messageId": "m"},
        {"type": "start-step"},
        {"type": "reasoning-start", "id": reasoning},
        {"type": "reasoning-delta", "id": reasoning, "delta": "hm"},
        {"type": "reasoning-end", "id": reasoning},
        {"type": "text-start", "id": text},
        {"type": "text-delta", "id": text, "delta": "He"},
        {"type": "text-delta", "id": text, "delta": "llo"},
        {"type": "text-end", "id": text},
        {"type": "tool-input-start", **look},
        {"type": "tool-input-delta", "toolCallId": "id-look", "inputTextDelta": '{"a"'},
        {"type": "tool-input-delta", "toolCallId": "id-look", "inputTextDelta": ":1}"},
        {"type": "tool-input-available", **look, "input": {"a": 1}},
        {"type": "tool-input-start", **wait},
        {"type": "tool-input-available", **wait, "input": {}},
        {"type": "finish-step"},
        {"type": "finish", "finishReason": "tool-calls"},
    ]


@pytest.mark.parametrize("events", [COMPLETIONS, RESPONSES, MESSAGES], ids=["completions", "responses", "messages"])
def test_an_answer_as_events_of_ag_ui(events: list[Any]) -> None:
    found = read(lambda source: ag_ui_events(source, "t", "r"), events)
    run = {"threadId": "t", "runId": "r"}
    assert (found[0], found[-1]) == (
        {"type": "RUN_STARTED", **run},
        {"type": "RUN_FINISHED", **run, "finishReason": "tool_calls"},
    )
    assert [each["type"] for each in found[1:-1]] == [
        *("REASONING_START", "REASONING_MESSAGE_START", "REASONING_MESSAGE_CONTENT"),
        *("REASONING_MESSAGE_END", "REASONING_END"),
        *("TEXT_MESSAGE_START", "TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_END"),
        *("TOOL_CALL_START", "TOOL_CALL_ARGS", "TOOL_CALL_ARGS", "TOOL_CALL_END"),
        *("TOOL_CALL_START", "TOOL_CALL_END"),
    ]
    assert "".join(each["delta"] for each in found if each["type"] == "TEXT_MESSAGE_CONTENT") == "Hello"
    assert len({each["messageId"] for each in found if each["type"].startswith("TEXT")}) == 1


def test_a_model_that_fails_says_so() -> None:
    failed = Event(type="response.failed", response=Event(error="overloaded"))
    for event in (failed, Event(type="error", message="overloaded")):
        with pytest.raises(ModelError, match="overloaded"):
            read(ui_message_chunks, [event])


def test_arguments_that_are_no_json_are_told_as_such() -> None:
    found = read(ui_message_chunks, [completion(tool_calls=[call(0, "look", '{"a')])])
    assert next(each for each in found if each["type"] == "tool-input-error")["input"] == '{"a'
