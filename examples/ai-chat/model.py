"""A scripted stand-in for an OpenAI-compatible model server. The chat examples start it if no model is configured."""

import asyncio
import json
import os
import re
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
CONTINUE_REQUEST = "Your answer was interrupted."
"""The start of the message that the chat backends add to the prompt after an interrupted answer."""
WORDS_BEFORE_FAILURE = 6

app = FastAPI()


@app.post("/v1/chat/completions")
async def complete(body: dict[str, Any]) -> StreamingResponse:
    """Stream the answer. The words "long", "fail" and, if the request offers tools, "timer" change it."""
    contents = [str(message["content"]) for message in body["messages"]]
    written_count = 0
    while len(contents) > 2 and contents[-1].startswith(CONTINUE_REQUEST):
        contents.pop()
        written_count += len(contents.pop().split())
    question = contents[-1].lower()
    chunks = _call_timer() if "timer" in question and body.get("tools") else _answer(question, written_count)
    events = (f"data: {json.dumps(chunk)}\n\n" async for chunk in chunks)
    return StreamingResponse(events, media_type="text/event-stream")


async def _answer(question: str, written_count: int) -> AsyncIterator[dict[str, Any]]:
    """Yield the answer without its first ``written_count`` words, which earlier calls have written."""
    if written_count == 0:
        for word in _split(REASONING):
            yield _chunk({"reasoning_content": word})
            await asyncio.sleep(PAUSE_S)
    words = _split(ANSWER * (50 if "long" in question else 1))
    for index, word in enumerate(words[written_count:]):
        if "fail" in question and index == WORDS_BEFORE_FAILURE:
            yield {"error": {"message": "the scripted model was asked to fail"}}
            return
        yield _chunk({"content": word})
        await asyncio.sleep(PAUSE_S)
    yield _chunk({}, "stop")


def _split(text: str) -> list[str]:
    """Return the words of a text, each with the whitespace after it."""
    return re.findall(r"\S+\s+", f"{text.strip()} ")


async def _call_timer() -> AsyncIterator[dict[str, Any]]:
    function = {"name": "timer", "arguments": json.dumps({"seconds": 5})}
    yield _chunk({"tool_calls": [{"index": 0, "id": uuid.uuid4().hex, "type": "function", "function": function}]})
    yield _chunk({}, "tool_calls")


def _chunk(delta: dict[str, Any], finish_reason: str | None = None) -> dict[str, Any]:
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    return {"id": "scripted", "object": "chat.completion.chunk", "created": 0, "model": "scripted", "choices": [choice]}
