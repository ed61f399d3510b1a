"""An agent with one tool. It calls OpenAI's Responses API if OPENAI_API_KEY is set, and a scripted model otherwise."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from typing import Any, NamedTuple
from uuid import uuid4

from durable_streams_client import Client

Json = dict[str, Any]

MODEL = os.environ.get("OPENAI_MODEL", "gpt-5-mini") if os.environ.get("OPENAI_API_KEY") else None
MAX_MODEL_CALLS = 5
SEARCH_TOOL = {
    "type": "function",
    "name": "search_chats",
    "description": "Return the titles of the user's chats that contain the query.",
    "parameters": {"type": "object", "properties": {"query": {"type": "string"}}, "required": ["query"]},
}
PAUSE_S = float(os.environ.get("CHAT_PAUSE", "0.08"))
"""The delay between two words of the scripted model."""
REASONING = "I am a scripted model, so I already know my answer. First I will search the chats, to show a tool call."
ANSWER = (
    "Every word of this answer is stored on a majority of the cluster's nodes before you see it. Reload the page, and "
    "the answer continues. Open another tab, and you get the same words from the same model call. Kill the leader, and "
    "another node takes over. Kill the backend, and the cluster ends the answer with an error in every tab.\n\n"
)


class ToolResult(NamedTuple):
    """The output of a tool call."""

    call_id: str
    output: Json


async def run_agent(client: Client, messages: list[Json]) -> AsyncIterator[AsyncIterator[Json] | ToolResult]:
    """Yield the events of each model call, and then the results of its tool calls, until the model calls no tool."""
    prompt = [{"role": message["role"], "content": text} for message in messages if (text := message_text(message))]

    async def call_model() -> AsyncIterator[Json]:
        async for event in call_openai(prompt) if MODEL else call_script(prompt):
            if event["type"] == "response.output_item.done":
                prompt.append(event["item"])
            yield event

    for _ in range(MAX_MODEL_CALLS):
        output_start = len(prompt)
        yield call_model()
        calls = [item for item in prompt[output_start:] if item["type"] == "function_call"]
        if not calls:
            return
        for call in calls:
            output = await search_chats(client, json.loads(call["arguments"])["query"])
            prompt.append({"type": "function_call_output", "call_id": call["call_id"], "output": json.dumps(output)})
            yield ToolResult(call["call_id"], output)


def message_text(message: Json) -> str:
    """Return the text of a Vercel AI SDK or TanStack AI message."""
    return "".join(part.get("text") or part.get("content", "") for part in message["parts"] if part["type"] == "text")


async def search_chats(client: Client, query: str) -> Json:
    """Return up to ten chat titles that contain ``query``."""
    titles = [chat.metadata.get("title", "") async for chat in client.list("chats/")]
    return {"titles": [title for title in titles if query.lower() in title.lower()][:10]}


async def call_openai(prompt: list[Json]) -> AsyncIterator[Json]:
    """Yield the events of one call to OpenAI, or to the compatible server at OPENAI_BASE_URL."""
    from openai import AsyncOpenAI  # The import is slow, and the scripted model does not need it.

    request: Json = {"model": MODEL, "input": prompt, "tools": [SEARCH_TOOL], "reasoning": {"summary": "auto"}}
    async with AsyncOpenAI() as openai:
        async for event in await openai.responses.create(**request, stream=True):
            yield event.to_dict()


async def call_script(prompt: list[Json]) -> AsyncIterator[Json]:
    """Yield events as OpenAI does: reasoning and a tool call after a question, and the answer after the tool result."""
    question = next(item["content"] for item in reversed(prompt) if item.get("role") == "user").lower().split()
    if prompt[-1].get("role") == "user":
        async for event in _stream_words("response.reasoning_summary_text.delta", REASONING):
            yield event
        call = {"type": "function_call", "id": uuid4().hex, "call_id": uuid4().hex, "name": "search_chats"}
        arguments = json.dumps({"query": max(question, key=len, default="").strip("?!.,")})
        yield {"type": "response.output_item.added", "item": call | {"arguments": ""}}
        yield {"type": "response.function_call_arguments.delta", "item_id": call["id"], "delta": arguments}
        yield {"type": "response.output_item.done", "item": call | {"arguments": arguments}}
    elif "fail" in question:
        raise RuntimeError("the scripted model was asked to fail")
    else:
        answer = ANSWER * (50 if "long" in question else 1)
        async for event in _stream_words("response.output_text.delta", answer):
            yield event
    yield {"type": "response.completed", "response": {"status": "completed"}}


async def _stream_words(event_type: str, text: str) -> AsyncIterator[Json]:
    item_id = uuid4().hex
    for word in text.strip().split(" "):
        yield {"type": event_type, "item_id": item_id, "delta": f"{word} "}
        await asyncio.sleep(PAUSE_S)
