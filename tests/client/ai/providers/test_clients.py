"""Conversion of the corpus as the OpenAI and Anthropic clients deliver it, with their accumulators as an oracle."""

import json
from typing import Any

import anthropic
import httpx2
import openai
import pytest

from durable_streams_client.ai import ui_message_chunks
from tests.client.ai.corpus import STREAMS, ProviderStream
from tests.client.ai.providers.pages import build_ui_message, collect

pytestmark = pytest.mark.slow  # The clients take several seconds to import.

HELPER_STREAMS = (
    "chat_openai_text",
    "chat_openai_interleaved_tools",
    "responses_reasoning",
    "anthropic_thinking",
    "anthropic_tools",
    "anthropic_web_search",
    "anthropic_server_tools",
)
"""Streams that are regular enough for the clients' accumulators, which reject many others."""


def open_api(stream: ProviderStream) -> tuple[Any, dict[str, Any]]:
    """Return the client resource that replays a stream, and the arguments of a request."""
    is_chat = stream.name.startswith("chat")
    body = "".join(
        ("" if is_chat else f"event: {event['type']}\n") + f"data: {json.dumps(event)}\n\n" for event in stream.events
    )
    response = httpx2.Response(200, headers={"content-type": "text/event-stream"}, text=body)
    http_client = httpx2.AsyncClient(transport=httpx2.MockTransport(lambda _: response))
    if stream.name.startswith("anthropic"):
        messages = anthropic.AsyncAnthropic(api_key="none", http_client=http_client).messages
        return messages, {"model": "m", "messages": [], "max_tokens": 9}
    client = openai.AsyncOpenAI(api_key="none", http_client=http_client)
    if is_chat:
        return client.chat.completions, {"model": "m", "messages": []}
    return client.responses, {"model": "m", "input": ""}


@pytest.mark.parametrize("stream", [stream for stream in STREAMS if not stream.error], ids=lambda stream: stream.name)
async def test_converts_client_events(stream: ProviderStream) -> None:
    api, request = open_api(stream)
    chunks, _ = await collect(ui_message_chunks(await api.create(**request, stream=True)))
    assert build_ui_message(chunks) == stream.parts


@pytest.mark.parametrize("name", HELPER_STREAMS)
async def test_stream_helper_yields_same_content_as_its_accumulator(name: str) -> None:
    stream = next(stream for stream in STREAMS if stream.name == name)
    api, request = open_api(stream)
    async with api.stream(**request) as events:
        chunks, _ = await collect(ui_message_chunks(events))
        parts = build_ui_message(chunks)
        (text, inputs) = await read_accumulated(name, events)
    assert parts == stream.parts
    assert "".join(part.get("text", "") for part in parts) == text
    assert [part["input"] for part in parts if "input" in part] == inputs


async def read_accumulated(name: str, events: Any) -> tuple[str, list[Any]]:
    """Return the text and the tool inputs that a client's stream helper has accumulated."""
    if name.startswith("chat"):
        message = (await events.get_final_completion()).choices[0].message
        return message.content, [json.loads(call.function.arguments or "{}") for call in message.tool_calls or ()]
    if name.startswith("responses"):
        return (await events.get_final_response()).output_text, []
    blocks = (await events.get_final_message()).content
    text = "".join(block.text for block in blocks if block.type == "text")
    return text, [block.input for block in blocks if block.type.endswith("tool_use")]
