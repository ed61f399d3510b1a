"""Prompts from the messages of both frontends."""

from typing import Any

import pytest

from durable_streams_client import UnsupportedPartError
from durable_streams_client.ai import ag_ui_run_input, chat_completions_prompt
from durable_streams_client.ai.chats.answer_writer import format_default_error
from tests.support.chats import create_context

VERCEL_CALL = {"type": "tool-add", "toolCallId": "c", "input": {"a": 1}}
TANSTACK_CALL = {"type": "tool-call", "id": "c", "name": "add", "input": {"a": 1}}
TANSTACK_RESULT = {"type": "tool-result", "toolCallId": "c"}
DENIED = '{"error":"The user denied the tool call."}'
IMAGE_URL = "data:image/png;base64,AA=="
PDF_URL = "data:application/pdf;base64,AA=="
PDF = {"type": "file", "mediaType": "application/pdf", "filename": "a.pdf", "url": PDF_URL}


@pytest.mark.parametrize(
    ("parts", "content"),
    [
        ([{**VERCEL_CALL, "state": "output-available", "output": 0}], "0"),
        ([{**VERCEL_CALL, "type": "dynamic-tool", "toolName": "add", "state": "output-available", "output": 0}], "0"),
        ([{**VERCEL_CALL, "state": "output-error", "errorText": "no"}], '{"error":"no"}'),
        ([{**VERCEL_CALL, "state": "approval-responded", "approval": {"approved": False}}], DENIED),
        ([{**VERCEL_CALL, "state": "output-available", "output": None}], "null"),
        ([{**VERCEL_CALL, "state": "output-available", "output": False}], "false"),
        ([{**VERCEL_CALL, "state": "output-available", "output": ""}], ""),
        ([{**VERCEL_CALL, "state": "output-error", "errorText": ""}], '{"error":""}'),
        ([{**TANSTACK_CALL, "output": 0}], "0"),
        ([{**TANSTACK_CALL, "output": None}], "null"),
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


def test_omits_unanswered_calls_and_reasoning() -> None:
    parts = [{**VERCEL_CALL, "state": "input-available"}, TANSTACK_CALL, {"type": "reasoning", "text": "x"}, None]
    messages: list[Any] = [
        {"role": "user", "parts": [{"type": "text", "text": "hi"}]},
        {"role": "assistant", "parts": parts},
    ]
    assert chat_completions_prompt(messages) == [{"role": "user", "content": "hi"}]


def test_includes_system_messages() -> None:
    messages = [{"role": "system", "parts": [{"type": "text", "text": "Be brief."}]}]
    assert chat_completions_prompt(messages) == [{"role": "system", "content": "Be brief."}]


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


@pytest.mark.parametrize(
    ("part", "expected"),
    [
        (PDF, {"type": "file", "file": {"filename": "a.pdf", "file_data": PDF_URL}}),
        (
            {"type": "document", "source": {"type": "data", "mimeType": "application/pdf", "value": "AA=="}},
            {"type": "file", "file": {"filename": "document.pdf", "file_data": PDF_URL}},
        ),
        (
            {"type": "audio", "source": {"type": "data", "mimeType": "audio/mpeg", "value": "AA=="}},
            {"type": "input_audio", "input_audio": {"data": "AA==", "format": "mp3"}},
        ),
    ],
)
def test_includes_pdf_and_audio(part: Any, expected: Any) -> None:
    assert chat_completions_prompt([{"role": "user", "parts": [part]}]) == [{"role": "user", "content": [expected]}]


@pytest.mark.parametrize(
    ("role", "part", "description"),
    [
        ("user", {**PDF, "url": "https://example.com/a.pdf"}, "the file part 'a.pdf' (application/pdf)"),
        ("user", {**PDF, "mediaType": "application/zip"}, "(application/zip)"),
        ("user", {"type": "video", "source": {"type": "url", "value": "https://example.com/a"}}, "the video part"),
        ("user", {"type": "image"}, "the image part"),
        ("user", {"type": "unknown"}, "the unknown part"),
        ("assistant", PDF, "no files in an assistant's message"),
    ],
)
def test_tells_user_which_part_cannot_be_sent(role: str, part: Any, description: str) -> None:
    with pytest.raises(UnsupportedPartError) as raised:
        chat_completions_prompt([{"role": role, "parts": [part]}])
    assert description in format_default_error(raised.value)


def test_ag_ui_input_rejects_file_of_assistant() -> None:
    with pytest.raises(UnsupportedPartError, match="the image part"):
        ag_ui_run_input(create_context("chat", {}, [{"id": "m", "role": "assistant", "parts": [{"type": "image"}]}]))


def test_ag_ui_input_omits_data_part_of_question() -> None:
    parts = [{"type": "text", "content": "Hi"}, {"type": "data-selection", "data": 1}]
    run_input = ag_ui_run_input(create_context("chat", {}, [{"id": "m", "role": "user", "parts": parts}]))
    assert run_input["messages"][0]["content"] == [{"type": "text", "text": "Hi"}]


def test_includes_structured_output() -> None:
    message = {"role": "assistant", "parts": [{"type": "structured-output", "raw": "{}"}]}
    assert chat_completions_prompt([message]) == [{"role": "assistant", "content": "{}"}]


def test_tool_names_do_not_collide_with_part_types() -> None:
    call = {"input": {}, "state": "output-available"}
    parts = [{**call, "type": f"tool-{name}", "toolCallId": name, "output": name} for name in ("call", "result")]
    [assistant, *results] = chat_completions_prompt([{"role": "assistant", "parts": parts}])
    assert [each["function"]["name"] for each in assistant["tool_calls"]] == ["call", "result"]
    assert [result["content"] for result in results] == ["call", "result"]
