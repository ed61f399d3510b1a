"""Operations on one chat that work with the helpers of both frontends."""

import json
from collections.abc import Callable
from typing import Any
from uuid import uuid4

from durable_streams_client.ai import (
    ChatSessions,
    UIMessageStreams,
    ag_ui_events,
    chat_completions_prompt,
    ui_message_chunks,
)

Helper = UIMessageStreams | ChatSessions
TENANT = "ann"


async def send(chats: Helper, chat_id: str, text: str, call_model: Callable[[list[Any]], Any]) -> None:
    """Send a user's message. ``call_model`` takes the prompt, and returns a source for the converters."""
    is_tanstack = isinstance(chats, ChatSessions)

    def generate(messages: Any) -> Any:
        source = call_model(chat_completions_prompt(messages))
        return ag_ui_events(source, chat_id) if is_tanstack else ui_message_chunks(source)

    part = {"type": "text", "content" if is_tanstack else "text": text}
    stored = await chats.messages(chat_id, tenant=TENANT)
    body = {"messages": [*stored, {"id": uuid4().hex, "role": "user", "parts": [part]}]}
    assert (await chats.send_response(chat_id, body, generate, tenant=TENANT)).status_code < 300


async def stop(chats: Helper, chat_id: str) -> None:
    """Stop the latest response, as a page that has just loaded the chat would."""
    history = json.loads(bytes((await chats.history_response(chat_id, tenant=TENANT)).body))
    fields = history if isinstance(chats, ChatSessions) else history["messages"][-1]["metadata"]
    assert (await chats.stop_response(chat_id, fields["responseId"], tenant=TENANT)).status_code == 204


async def read_prompt(chats: Helper, chat_id: str) -> list[Any]:
    """Return the stored history as a prompt."""
    return chat_completions_prompt(await chats.messages(chat_id, tenant=TENANT))
