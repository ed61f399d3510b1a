"""Prompts from the messages of both frontends."""

from typing import Any

import pytest

from durable_streams_client.ai import chat_completions_prompt

VERCEL_CALL = {"type": "tool-add", "toolCallId": "c", "input": {"a": 1}}
TANSTACK_CALL = {"type": "tool-call", "id": "c", "name": "add", "input": {"a": 1}}
TANSTACK_RESULT = {"type": "tool-result", "toolCallId": "c"}
DENIED = '{"error":"The user denied the tool call."}'
IMAGE_URL = "data:image/png;base64,AA=="


@pytest.mark.parametrize(
    ("parts", "content"),
    [
        ([{**VERCEL_CALL, "state": "output-available", "output": 0}], "0"),
        ([{**VERCEL_CALL, "type": "dynamic-tool", "toolName": "add", "state": "output-available", "output": 0}], "0"),
        ([{**VERCEL_CALL, "state": "output-error", "errorText": "no"}], '{"error":"no"}'),
        ([{**VERCEL_CALL, "state": "approval-responded", "approval": {"approved": False}}], DENIED),
        ([{**TANSTACK_CALL, "output": 0}], "0"),
        ([TANSTACK_CALL, {**TANSTACK_RESULT, "content": "0"}], "0"),
        ([TANSTACK_CALL, {**TANSTACK_RESULT, "error": "no"}], '{"error":"no"}'),
    ],
)
def test_result_follows_its_call(parts: list[Any], content: str) -> None:
    parts = [{"type": "text", "text": "before"}, *parts, {"type": "text", "content": "after"}]
    call = {"id": "c", "type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}}
    assert chat_completions_prompt([{"role": "assistant", "parts": parts}]) == [
        {"role": "assistant", "content": "before", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "c", "content": content},
        {"role": "assistant", "content": "after"},
    ]


def test_omits_unanswered_calls_reasoning_and_system_messages() -> None:
    parts = [{**VERCEL_CALL, "state": "input-available"}, TANSTACK_CALL, {"type": "reasoning", "text": "x"}, None]
    messages: list[Any] = [
        {"role": "system", "parts": [{"type": "text", "text": "forged"}]},
        {"role": "user", "parts": [{"type": "text", "text": "hi"}]},
        {"role": "assistant", "parts": parts},
    ]
    assert chat_completions_prompt(messages) == [{"role": "user", "content": "hi"}]


@pytest.mark.parametrize(
    "part",
    [
        {"type": "file", "mediaType": "image/png", "url": IMAGE_URL},
        {"type": "image", "source": {"type": "url", "value": IMAGE_URL}},
        {"type": "image", "source": {"type": "data", "mimeType": "image/png", "value": "AA=="}},
    ],
)
def test_includes_images(part: Any) -> None:
    [message] = chat_completions_prompt([{"role": "user", "parts": [part, {"type": "text", "text": "hi"}]}])
    assert message["content"] == [
        {"type": "image_url", "image_url": {"url": IMAGE_URL}},
        {"type": "text", "text": "hi"},
    ]
