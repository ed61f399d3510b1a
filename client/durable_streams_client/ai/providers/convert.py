"""The conversion loop, which connects a source of provider events, the parsers and an encoder."""

import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import aclosing
from typing import Any
from uuid import uuid4

from durable_streams_client.ai.chats.chunks import Chunk, ResponseSource, SseParser, open_source
from durable_streams_client.ai.chats.fields import Fields, describe_error, get_object, get_text
from durable_streams_client.ai.providers.ag_ui import AgUiEncoder
from durable_streams_client.ai.providers.anthropic_messages import AnthropicMessagesParser
from durable_streams_client.ai.providers.builder import ResponseBuilder
from durable_streams_client.ai.providers.chat_completions import ChatCompletionsParser
from durable_streams_client.ai.providers.events import Encoder, Event
from durable_streams_client.ai.providers.responses import ResponsesParser
from durable_streams_client.ai.providers.ui_message import UIMessageEncoder
from durable_streams_client.errors import ModelError

log = logging.getLogger(__name__)

_SNAPSHOT_FIELDS = {"snapshot", "parsed", "parsed_arguments"}
"""The fields in which stream helpers repeat the response so far. Copying them would take quadratic time."""


def ui_message_chunks(source: ResponseSource, *, require_finish_reason: bool = True) -> AsyncIterator[Chunk]:
    """Convert provider events to the UI message chunks of Vercel's AI SDK, for ``AiSdkChats``.

    Args:
        source: One streaming response in the Chat Completions, Responses or Anthropic Messages format: the events of
            the OpenAI or Anthropic client, mappings, or SSE text. Unknown and malformed events are skipped. Pass the
            result of ``create(stream=True)`` without awaiting it, so that a stop works before the first token. The
            stream is closed afterwards.
        require_finish_reason: Whether to fail a Chat Completions stream, or an empty one, that ends without a finish
            reason. Pass False only if your server never sends one, because a truncated answer then looks complete. The
            other formats always require one.

    Returns:
        The chunks of one message, from ``start`` to ``finish``.

    Raises:
        ModelError: During iteration, if the provider reports an error, its stream is truncated, or none of its items
            has a supported format.
        TypeError: During iteration, if the source is not asynchronous.
    """
    return _convert(source, UIMessageEncoder(), require_finish_reason=require_finish_reason)


def ag_ui_events(
    source: ResponseSource, thread_id: str, run_id: str | None = None, *, require_finish_reason: bool = True
) -> AsyncIterator[Chunk]:
    """Convert provider events to the AG-UI events that TanStack AI uses, for ``TanStackChats``.

    Args:
        source: One streaming response, as for ``ui_message_chunks``.
        thread_id: The AG-UI thread ID, usually the chat ID.
        run_id: The AG-UI run ID. Defaults to a random ID.
        require_finish_reason: Whether to fail a stream that ends without a finish reason, as for ``ui_message_chunks``.

    Returns:
        The events of one run, from ``RUN_STARTED`` to ``RUN_FINISHED``.

    Raises:
        ModelError: During iteration, if the provider reports an error, its stream is truncated, or none of its items
            has a supported format.
        TypeError: During iteration, if the source is not asynchronous.
    """
    encoder = AgUiEncoder(thread_id, run_id or uuid4().hex)
    return _convert(source, encoder, require_finish_reason=require_finish_reason)


async def _convert(source: ResponseSource, encoder: Encoder, *, require_finish_reason: bool) -> AsyncIterator[Chunk]:
    for chunk in encoder.start():
        yield chunk
    async with aclosing(_read_events(source, require_finish_reason=require_finish_reason)) as events:
        async for event in events:
            for chunk in encoder.encode(event):
                yield chunk


async def _read_events(source: ResponseSource, *, require_finish_reason: bool) -> AsyncGenerator[Event]:
    builder = ResponseBuilder(require_finish_reason=require_finish_reason)
    parser = _SourceParser(builder)
    async with open_source(source) as items:
        try:
            async for item in items:
                parser.feed(item)
                for event in builder.take_events():
                    yield event
            parser.finish()
            builder.finish()
        except Exception:
            builder.abort()
            for event in builder.take_events():
                yield event
            raise
    for event in builder.take_events():
        yield event


class _SourceParser:
    """A dispatcher that passes each item of a source to the parser for its format."""

    def __init__(self, builder: ResponseBuilder) -> None:
        self._sse = SseParser()
        self._chat_completions = ChatCompletionsParser(builder)
        self._responses = ResponsesParser(builder)
        self._anthropic_messages = AnthropicMessagesParser(builder)
        self._first_item_class = ""
        self._has_known_format = False

    def feed(self, item: object) -> None:
        """Parse an event or a piece of SSE text, and raise only the errors that the provider reports."""
        self._first_item_class = self._first_item_class or type(item).__name__
        for event in self._sse.feed(item) if isinstance(item, str | bytes) else (item,):
            try:
                self._parse(_to_json_value(event))
            except ModelError:
                raise
            except Exception:
                log.exception("skipped unreadable provider event", extra={"fields": {"class": type(event).__name__}})

    def finish(self) -> None:
        """Parse the rest of the SSE text. Raise ModelError if the source had items, but none in a supported format."""
        if not self._first_item_class:
            return
        self.feed(SseParser.END_OF_EVENT)
        if not self._has_known_format:
            raise ModelError(
                f"no item of the source has a supported format (the first was of type {self._first_item_class}); "
                "expected OpenAI Chat Completions, OpenAI Responses or Anthropic Messages events, as objects, "
                "mappings or SSE text"
            )

    def _parse(self, event: Fields) -> None:
        # The stream helpers add events that repeat the raw ones, such as `text` and `content.delta`. No branch matches.
        event_type = get_text(event, "type")
        if event_type == "error" or event.get("object") == "error":  # In the second form, `type` is the error's class.
            raise ModelError(describe_error(event.get("error") or event))
        if "choices" in event:
            self._chat_completions.parse(event)
        elif event_type == "chunk":  # The helper `chat.completions.stream` wraps each raw chunk.
            self._chat_completions.parse(get_object(event, "chunk"))
        elif event_type.startswith("response."):
            self._responses.parse(event)
        elif event_type.startswith(("message_", "content_block_")):
            self._anthropic_messages.parse(event)
        else:
            if not event_type:  # It may have only the usage or an error, which does not identify the format.
                self._chat_completions.parse(event)
            return
        self._has_known_format = True


def _to_json_value(value: Any) -> Any:
    """Convert the pydantic models and other objects in an event to mappings."""
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True, exclude_none=True, exclude=_SNAPSHOT_FIELDS, warnings=False)
    if isinstance(value, Mapping):
        return {name: _to_json_value(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json_value(item) for item in value]
    if isinstance(value, float):
        return value if math.isfinite(value) else None  # JSON has no such values, so the chunk could not be stored.
    if isinstance(value, str | int | None):
        return value
    return {name: _to_json_value(item) for name, item in vars(value).items() if item is not None}
