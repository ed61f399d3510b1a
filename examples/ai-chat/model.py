"""A scripted stand-in for an OpenAI-compatible model server. The chat examples start it if no model is configured."""

import asyncio
import json
import os
import uuid
from collections.abc import AsyncIterator
from typing import Any

from fastapi import FastAPI
from fastapi.responses import StreamingResponse

PAUSE_S = float(os.environ.get("CHAT_PAUSE", "0.08"))
"""The delay between two words."""
REASONING = "I am a scripted model, so I already know my answer."
ANSWER = (
    "Every word of this answer is stored on a majority of the cluster's nodes before you see it. Reload the page, and "
    "the answer continues. Open another tab, and you get the same words from the same model call. Kill the leader, and "
    "another node takes over. Kill the backend, and the cluster marks the run as failed.\n\n"
)

app = FastAPI()


@app.post("/v1/chat/completions")
async def complete(body: dict[str, Any]) -> StreamingResponse:
    """Stream the answer. The words "long", "fail" and, if the request offers tools, "timer" change it."""
    question = str(body["messages"][-1]["content"]).lower()
    chunks = _call_timer() if "timer" in question and body.get("tools") else _answer(question)
    events = (f"data: {json.dumps(chunk)}\n\n" async for chunk in chunks)
    return StreamingResponse(events, media_type="text/event-stream")


async def _answer(question: str) -> AsyncIterator[dict[str, Any]]:
    for field, text in (("reasoning_content", REASONING), ("content", ANSWER * (50 if "long" in question else 1))):
        for word in text.strip().split(" "):
            yield _chunk({field: f"{word} "})
            await asyncio.sleep(PAUSE_S)
        if "fail" in question:
            yield {"error": {"message": "the scripted model was asked to fail"}}
            return
    yield _chunk({}, "stop")


async def _call_timer() -> AsyncIterator[dict[str, Any]]:
    function = {"name": "timer", "arguments": json.dumps({"seconds": 5})}
    yield _chunk({"tool_calls": [{"index": 0, "id": uuid.uuid4().hex, "type": "function", "function": function}]})
    yield _chunk({}, "tool_calls")


def _chunk(delta: dict[str, Any], finish_reason: str | None = None) -> dict[str, Any]:
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    return {"id": "scripted", "object": "chat.completion.chunk", "created": 0, "model": "scripted", "choices": [choice]}
