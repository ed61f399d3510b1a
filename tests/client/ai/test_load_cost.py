"""The work of rebuilding an answer grows linearly with its size."""

import cProfile
import sys
import tracemalloc
from collections.abc import Callable

import pytest

from durable_streams_client.ai.ai_sdk.messages import UIMessageBuilder
from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.tanstack.messages import MessageBuilder


def build_ai_sdk_answer(size: int) -> None:
    builder = UIMessageBuilder({"id": "a", "role": "assistant", "metadata": {}, "parts": []})
    for name in map(str, range(size)):
        step: list[Chunk] = [
            {"type": "start-step"},
            {"type": "tool-input-available", "toolCallId": name, "toolName": "search", "input": {}},
            {"type": "tool-approval-request", "toolCallId": name, "approvalId": name},
            {"type": "tool-approval-response", "approvalId": name, "approved": True},
            {"type": "tool-output-available", "toolCallId": name, "output": 1},
            {"type": "data-row", "id": name, "data": 1},
        ]
        assert builder.feed(step, is_last=False) == step
    assert len(builder.message["parts"]) == 3 * size


def start_call(call_id: str) -> Chunk:
    return {"type": "TOOL_CALL_START", "toolCallId": call_id, "toolCallName": "search", "parentMessageId": "a"}


def build_tanstack_answer(size: int) -> None:
    builder = MessageBuilder()
    for name in map(str, range(size)):
        builder.apply(start_call(name))
        builder.apply({"type": "TOOL_CALL_RESULT", "toolCallId": name, "content": "1"})
    assert len(builder.messages[0]["parts"]) == 2 * size


@pytest.mark.parametrize("build", [build_ai_sdk_answer, build_tanstack_answer])
def test_tool_calls_take_linear_work(build: Callable[[int], None]) -> None:
    def count_function_calls(size: int) -> int:
        with cProfile.Profile() as profile:
            build(size)
        return sum(entry.callcount for entry in profile.getstats())

    assert count_function_calls(200) < 2.2 * count_function_calls(100)


@pytest.mark.parametrize("kind", ["TEXT_MESSAGE_CONTENT", "REASONING_MESSAGE_CONTENT", "TOOL_CALL_ARGS"])
def test_tanstack_delta_does_not_copy_earlier_text(kind: str) -> None:
    if sys.gettrace():
        pytest.skip("CPython copies strings while it traces")
    builder = MessageBuilder()
    builder.apply(start_call("call"))
    tracemalloc.start()
    try:
        for _ in range(1000):
            builder.apply({"type": kind, "messageId": "a", "toolCallId": "call", "delta": "x" * 1000})
        retained_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 1_000_000 <= retained_bytes <= peak_bytes < 1.5 * retained_bytes
