"""Conversion of the corpus, in each form that a source can have, and of damaged streams."""

import asyncio
import copy
import io
import json
from collections.abc import AsyncIterator, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.ai import ag_ui_events, ui_message_chunks
from durable_streams_client.ai.chats.chunks import Chunk, iter_chunks, open_source
from tests.client.ai.corpus import STREAMS, ProviderStream
from tests.client.ai.providers.pages import Part, build_ui_message, check_ag_ui_order, collect, iterate

each_stream = pytest.mark.parametrize("stream", STREAMS, ids=lambda stream: stream.name)
each_converter = pytest.mark.parametrize(
    "convert", [ui_message_chunks, partial(ag_ui_events, thread_id="thread")], ids=["ui_message", "ag_ui"]
)
each_stream_without_finish_reason = pytest.mark.parametrize(
    "items",
    [
        pytest.param([], id="empty"),
        pytest.param([{"choices": [{"delta": {"content": "a"}, "finish_reason": None}]}], id="null"),
        pytest.param([{"choices": [{"delta": {"content": "a"}, "finish_reason": ""}]}], id="blank"),
        pytest.param([{"choices": [{"index": 1, "finish_reason": "stop"}]}], id="other_choice"),
        pytest.param(['data: {"choices": []}\n\n', 'data: {"choices": [{"finish_reason": "st'], id="partial_event"),
        pytest.param(['data: {"choices": []}\n\n', "data: [DONE]\n\n"], id="done"),
    ],
)
FINISH_TYPES = ("finish", "RUN_FINISHED")
BY_NAME = {stream.name: stream for stream in STREAMS}


def to_parts(events: list[Any]) -> list[Part]:
    chunks, _ = asyncio.run(collect(ui_message_chunks(iterate(events))))
    return build_ui_message(chunks)


def to_ag_ui(stream: ProviderStream) -> list[Chunk]:
    events, _ = asyncio.run(collect(ag_ui_events(stream.source(), "thread", "run")))
    return events


def select(events: list[Chunk], event_type: str) -> list[Chunk]:
    return [event for event in events if event["type"] == event_type]


@each_stream
async def test_builds_expected_ui_message(stream: ProviderStream) -> None:
    chunks, error = await collect(ui_message_chunks(stream.source()))
    assert chunks[0] == {"type": "start"}
    assert build_ui_message(chunks) == stream.parts
    if stream.error:
        assert stream.error in (error or "")
        assert not select(chunks, "finish")
    else:
        metadata = {"messageMetadata": {"usage": stream.usage}} if stream.usage else {}
        assert chunks[-1] == {"type": "finish", "finishReason": stream.finish_reason, **metadata}


@each_stream
def test_ag_ui_events_carry_all_content(stream: ProviderStream) -> None:
    events = to_ag_ui(stream)
    check_ag_ui_order(events)
    for kind in ("text", "reasoning"):
        deltas = [event["delta"] for event in select(events, f"{kind.upper()}_MESSAGE_CONTENT")]
        assert "".join(deltas) == "".join(part.get(kind, "") for part in stream.parts)
    metadata = ([{}] + [event.get("metadata", {}) for event in select(events, "TEXT_MESSAGE_END")])[-1]
    for kind in ("source", "file"):
        shown = [each.get("url") or each["title"] for each in metadata.get(f"{kind}s", ())]
        assert shown == [part[kind] for part in stream.parts if kind in part]
    assert len(select(events, "REASONING_ENCRYPTED_VALUE")) == sum("metadata" in part for part in stream.parts)
    assert len(select(events, "TOOL_CALL_RESULT")) == sum("output" in part or "error" in part for part in stream.parts)


@each_stream
def test_ag_ui_hands_only_valid_client_calls_to_page(stream: ProviderStream) -> None:
    events = to_ag_ui(stream)
    expected = [(part["tool"], part["input"]) for part in stream.parts if "tool" in part and "error" not in part]
    answered = {event["toolCallId"] for event in select(events, "TOOL_CALL_RESULT")}
    arguments = {event["toolCallId"]: "" for event in select(events, "TOOL_CALL_START")}
    for event in select(events, "TOOL_CALL_ARGS"):
        arguments[event["toolCallId"]] += event["delta"]
    assert expected == [
        (event["toolCallName"], json.loads(arguments[event["toolCallId"]]))
        for event in select(events, "TOOL_CALL_START")
        if event["toolCallId"] not in answered and "metadata" not in event
    ]


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("anthropic_tools", "stop"),
        ("chat_openai_token_limit", "stop"),
        ("chat_mistral_content_list", "length"),
        ("responses_refusal", "content_filter"),
    ],
)
def test_run_that_ends_in_tools_finishes_with_stop(name: str, reason: str) -> None:
    assert to_ag_ui(BY_NAME[name])[-1]["finishReason"] == reason


@pytest.mark.parametrize(("name", "count"), [("anthropic_server_tools", 1), ("chat_vllm_reasoning", 2)])
def test_run_starts_second_message_only_for_reasoning_between_text(name: str, count: int) -> None:
    assert len({event["messageId"] for event in select(to_ag_ui(BY_NAME[name]), "TEXT_MESSAGE_START")}) == count


@each_stream
def test_unknown_events_change_nothing(stream: ProviderStream) -> None:
    unknown = [{"type": name, "delta": "x", "error": "x"} for name in ("new", "response.new.delta", "message_new")]
    assert to_parts([each for event in stream.events for each in (*unknown, {}, event)]) == stream.parts


@pytest.mark.parametrize("item", ["Hello", {"candidates": []}, SimpleNamespace(type="AIMessageChunk", content="Hello")])
async def test_fails_source_without_supported_items(item: object) -> None:
    for chunks in (ui_message_chunks(iterate([item])), ag_ui_events(iterate([item]), "thread")):
        _, error = await collect(chunks)
        assert "expected OpenAI Chat Completions, OpenAI Responses or Anthropic Messages" in (error or "")


@pytest.mark.parametrize("is_awaited", [False, True])
@pytest.mark.parametrize("convert", [ui_message_chunks, iter_chunks])
async def test_rejects_and_closes_blocking_stream(convert: Any, *, is_awaited: bool) -> None:
    stream = io.StringIO("data: {}")
    with pytest.raises(TypeError, match="not StringIO; use an asynchronous client, such as AsyncOpenAI"):
        await collect(convert(asyncio.sleep(0, stream) if is_awaited else stream))
    assert stream.closed


def test_accepts_sse_text() -> None:
    stream = BY_NAME["anthropic_web_search"]
    text = "data: {broken\n\n" + "\n\n".join(f"data: {json.dumps(event)}" for event in stream.events)
    assert to_parts([text[start : start + 7].encode() for start in range(0, len(text), 7)]) == stream.parts


def test_accepts_plain_objects_and_skips_unreadable_items() -> None:
    stream = BY_NAME["chat_openai_interleaved_tools"]
    events = json.loads(json.dumps(stream.events), object_hook=lambda fields: SimpleNamespace(**fields))
    assert to_parts([None, object(), *events]) == stream.parts


def test_replaces_numbers_that_json_cannot_store() -> None:
    item = {"type": "file_search_call", "id": "a", "results": [{"score": float("nan")}]}
    (part,) = to_parts([{"type": "response.output_item.done", "item": item}])
    assert part["output"] == {"results": [{"score": None}]}


def test_generated_call_ids_differ_between_responses() -> None:
    events = to_ag_ui(BY_NAME["chat_gemini_tools"]) + to_ag_ui(BY_NAME["chat_gemini_tools"])
    assert len({event["toolCallId"] for event in select(events, "TOOL_CALL_START")}) == 4


async def test_source_failure_fails_open_calls_and_propagates() -> None:
    chunks: list[Chunk] = []

    async def source() -> AsyncIterator[Any]:
        yield BY_NAME["chat_gemini_tools"].events[0]
        raise ConnectionResetError

    async def convert() -> None:
        async for chunk in ui_message_chunks(source()):
            chunks.append(chunk)  # noqa: PERF401  # Keeps a partial result.

    with pytest.raises(ConnectionResetError):
        await convert()
    assert [part["error"] for part in build_ui_message(chunks)] == [True, True]


@each_converter
@each_stream_without_finish_reason
async def test_finishes_if_finish_reason_is_optional(convert: Any, items: list[Any]) -> None:
    chunks, error = await collect(convert(iterate(items), require_finish_reason=False))
    assert error is None
    assert chunks[-1]["type"] in FINISH_TYPES


@each_converter
@each_stream_without_finish_reason
async def test_fails_without_finish_reason(convert: Any, items: list[Any]) -> None:
    chunks, error = await collect(convert(iterate(items)))
    assert "no finish reason" in (error or "")
    assert "require_finish_reason=False" in (error or "")
    assert not [chunk for chunk in chunks if chunk["type"] in FINISH_TYPES]


@each_converter
@pytest.mark.parametrize("is_required", [False, True])
@pytest.mark.parametrize("reason", ["stop", "length", "vendor_specific"])
async def test_accepts_any_finish_reason_without_warning(
    convert: Any, reason: str, caplog: pytest.LogCaptureFixture, *, is_required: bool
) -> None:
    events = [
        {"choices": [{"delta": {"content": "a"}, "finish_reason": reason}]},
        {"choices": [{"delta": {}, "finish_reason": None}], "usage": {"completion_tokens": 1}},
    ]
    chunks, _ = await collect(convert(iterate(events), require_finish_reason=is_required))
    assert chunks[-1]["type"] in FINISH_TYPES
    assert not caplog.records


@each_converter
@pytest.mark.parametrize("reason", ["function_call_filter: MALFORMED_FUNCTION_CALL", "MALFORMED_FUNCTION_CALL"])
async def test_fails_after_malformed_function_call(convert: Any, reason: str) -> None:
    chunks, error = await collect(convert(iterate([{"choices": [{"delta": {}, "finish_reason": reason}]}])))
    assert reason in (error or "")
    assert chunks[-1]["type"] not in FINISH_TYPES


@each_converter
@pytest.mark.parametrize("reason", ["content_filter: PROHIBITED_CONTENT", "PROHIBITED_CONTENT", "RECITATION"])
async def test_filtered_response_runs_no_tool(convert: Any, reason: str) -> None:
    call = {"index": 0, "id": "call", "function": {"name": "send_mail", "arguments": "{}"}}
    item = {"choices": [{"delta": {"tool_calls": [call]}, "finish_reason": reason}]}
    chunks, _ = await collect(convert(iterate([item])))
    assert chunks[-1]["type"] in FINISH_TYPES
    assert "tool-input-available" not in json.dumps(chunks)


@pytest.mark.parametrize(("reported", "expected"), [(1016, 1016), (None, 444), (0, 444)])
@pytest.mark.parametrize("api", ["chat_completions", "responses"])
async def test_keeps_total_tokens_of_provider(api: str, reported: int | None, expected: int) -> None:
    items: list[Any]
    if api == "responses":
        usage = {"input_tokens": 20, "output_tokens": 424, "total_tokens": reported}
        items = [{"type": "response.completed", "response": {"status": "completed", "usage": usage}}]
    else:
        usage = {"prompt_tokens": 20, "completion_tokens": 424, "total_tokens": reported}
        items = [{"choices": [], "usage": usage}, {"choices": [{"finish_reason": "stop"}]}]
    chunks, _ = await collect(ui_message_chunks(iterate(items)))
    events, _ = await collect(ag_ui_events(iterate(items), "thread"))
    stored = {"inputTokens": 20, "outputTokens": 424, "totalTokens": expected}
    assert chunks[-1]["messageMetadata"] == {"usage": stored}
    assert events[-1]["usage"] == [stored]


async def test_truncated_stream_keeps_text_and_runs_no_tool() -> None:
    call = {"id": "c", "function": {"name": "pay", "arguments": '{"amount": 1}'}}
    source = [{"choices": [{"delta": {"content": "Paying", "tool_calls": [call]}}]}]
    chunks, _ = await collect(ui_message_chunks(iterate(source)))
    text, tool = build_ui_message(chunks)
    assert text == {"text": "Paying"}
    assert tool["error"]
    events, _ = await collect(ag_ui_events(iterate(source), "thread"))
    check_ag_ui_order(events)
    assert [event["delta"] for event in select(events, "TEXT_MESSAGE_CONTENT")] == ["Paying"]
    assert len(select(events, "TOOL_CALL_RESULT")) == len(select(events, "TOOL_CALL_START")) == 1


def find_slots(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of every value that is nested in a JSON value."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from find_slots(value[key])


@given(st.sampled_from([stream.name for stream in STREAMS]), st.data())
def test_damaged_stream_yields_well_ordered_chunks(name: str, data: st.DataObject) -> None:
    events = copy.deepcopy(BY_NAME[name].events)
    for _ in range(3):
        slots = list(find_slots(events))
        container, key = slots[data.draw(st.integers(0, len(slots) - 1))]
        container[key] = copy.deepcopy(data.draw(st.sampled_from([None, 1, "", "x", [], [1], {}, {"type": []}])))
    to_parts(events)
    check_ag_ui_order(to_ag_ui(ProviderStream(name, "", events, [])))


async def test_closes_stream_when_reader_leaves() -> None:
    closed = asyncio.Event()

    async def stream() -> AsyncIterator[Any]:
        try:
            yield {"choices": [{"delta": {"content": "a"}}]}
        finally:
            closed.set()

    async with open_source(iter_chunks(ui_message_chunks(stream()))) as chunks:
        async for chunk in chunks:
            if chunk["type"] == "text-delta":
                break
    assert closed.is_set()
