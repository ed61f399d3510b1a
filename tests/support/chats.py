"""The requests of a page to the chat backends of both frontends, without a web server."""

import asyncio
import json
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote, unquote, urlencode
from uuid import uuid4

from starlette.requests import Request
from starlette.responses import Response

from durable_streams_client.ai import (
    AiSdkChats,
    GenerateContext,
    TanStackChats,
    ag_ui_events,
    chat_completions_prompt,
    ui_message_chunks,
)
from durable_streams_client.ai.chats.hooks import Generate

Helper = AiSdkChats | TanStackChats
TENANT = "ann"


def _reject_model_call(_context: GenerateContext) -> Any:
    raise AssertionError("the request must not call the model")


async def dispatch(
    chats: Helper,
    method: str,
    *segments: str,
    query: Mapping[str, str] | None = None,
    body: object = None,
    generate: Generate = _reject_model_call,
    user: str | None = TENANT,
    messages: asyncio.Queue[Any] | None = None,
    **options: Any,
) -> Response:
    """Call ``dispatch_request`` as the route ``/api/chat{path:path}`` would. The response is not sent.

    The caller can put further ASGI messages, such as a disconnect, into ``messages``.
    """
    raw_path = "".join(f"/{quote(segment, safe='')}" for segment in segments)
    scope = {
        "type": "http",
        "method": method,
        "path": f"/api/chat{unquote(raw_path)}",
        "raw_path": f"/api/chat{raw_path}".encode(),
        "path_params": {"path": unquote(raw_path)},
        "query_string": urlencode(query or {}).encode(),
        "headers": [(b"content-type", b"application/json")],
    }

    messages = messages or asyncio.Queue()
    messages.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})
    return await chats.dispatch_request(Request(scope, messages.get), generate, user=user, **options)


async def post_messages(chats: Helper, chat_id: str, body: Any, generate: Generate, **options: Any) -> Response:
    if isinstance(chats, TanStackChats):
        return await dispatch(chats, "POST", chat_id, body=body, generate=generate, **options)
    if isinstance(body, dict):
        body = {"id": chat_id, **body}
    return await dispatch(chats, "POST", body=body, generate=generate, **options)


async def post_stop(chats: Helper, chat_id: str, response_id: str, **options: Any) -> Response:
    if isinstance(chats, TanStackChats):
        return await dispatch(chats, "POST", chat_id, "stop", response_id, **options)
    return await dispatch(chats, "POST", chat_id, "stop", query={"response_id": response_id}, **options)


async def get_history(chats: Helper, chat_id: str, after: str = "", **options: Any) -> Response:
    return await dispatch(chats, "GET", chat_id, query={"after": after}, **options)


async def get_stream(chats: AiSdkChats, chat_id: str, **options: Any) -> Any:
    return await dispatch(chats, "GET", chat_id, "stream", **options)


async def get_changes(chats: AiSdkChats, chat_id: str, after: str, **options: Any) -> Response:
    return await dispatch(chats, "GET", chat_id, "changes", query={"after": after}, **options)


async def get_events(chats: TanStackChats, chat_id: str, offset: str, idle: bool = False, **options: Any) -> Response:
    query = {"offset": offset, "idle": json.dumps(idle)}
    return await dispatch(chats, "GET", chat_id, "events", query=query, **options)


def create_context(chat_id: str, body: dict[str, Any], messages: list[Any]) -> GenerateContext:
    """Return what ``generate`` would receive."""
    return GenerateContext(messages=messages, chat_id=chat_id, tenant=TENANT, user=TENANT, body=body, request=None)


async def send(chats: Helper, chat_id: str, text: str, call_model: Callable[[list[Any]], Any]) -> None:
    """Send a user's message. ``call_model`` takes the prompt, and returns a source for the converters."""
    is_tanstack = isinstance(chats, TanStackChats)

    def generate(context: GenerateContext) -> Any:
        source = call_model(chat_completions_prompt(context.messages))
        return ag_ui_events(source, chat_id) if is_tanstack else ui_message_chunks(source)

    part = {"type": "text", "content" if is_tanstack else "text": text}
    stored = await chats.messages(chat_id, tenant=TENANT)
    body = {"messages": [*stored, {"id": uuid4().hex, "role": "user", "parts": [part]}]}
    assert (await post_messages(chats, chat_id, body, generate)).status_code < 300


async def stop(chats: Helper, chat_id: str) -> None:
    """Stop the latest response, as a page that has just loaded the chat would."""
    history = json.loads(bytes((await get_history(chats, chat_id)).body))
    fields = history if isinstance(chats, TanStackChats) else history["messages"][-1]["metadata"]
    assert (await post_stop(chats, chat_id, fields["responseId"])).status_code == 204


async def read_prompt(chats: Helper, chat_id: str) -> list[Any]:
    """Return the stored history as a prompt."""
    return chat_completions_prompt(await chats.messages(chat_id, tenant=TENANT))
