"""Conversion of a response source to the messages of a JSON stream, without I/O."""

import json
import logging
from codecs import BOM_UTF8
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, cast

from durable_streams_client._internal.encoding import SerializedJson
from durable_streams_client._internal.lines import LineEndNormalizer, LineSplitter
from durable_streams_client.ai.chats.json_incremental import encode_json, repair_text

log = logging.getLogger(__name__)

Chunk = Mapping[str, Any]
ResponseSource = AsyncIterable[Any] | Awaitable[AsyncIterable[Any]]
JSON_TYPE = "application/json"

_PAYLOAD_FIELDS = {
    # UI message chunks
    "tool-input-available": "input",
    "tool-input-error": "input",
    "tool-output-available": "output",
    "message-metadata": "messageMetadata",
    # AG-UI events
    "CUSTOM": "value",
    "RAW": "event",
    "STATE_SNAPSHOT": "snapshot",
}
"""The required field that holds any JSON value of the application, including null, for each type of chunk."""
_OPTIONAL_FIELDS = frozenset(
    (
        # UI message chunks
        *("id", "messageId", "providerMetadata", "providerExecuted", "toolMetadata", "dynamic", "preliminary"),
        *("title", "filename", "transient", "finishReason", "reason"),
        # AG-UI events
        *("timestamp", "metadata", "rawEvent", "parentMessageId", "parentRunId", "subagentRunId", "name", "role"),
        *("toolCallId", "toolCallName", "delta", "input", "outcome", "usage", "code", "replace"),
    )
)
"""The fields that the protocols allow to be absent, but not to be null."""
_NESTED_MODEL_FIELDS = {"messages", "outcome"}
"""The fields of AG-UI events that hold the protocol's own models, whose optional fields must not be null either."""


@asynccontextmanager
async def open_source(source: ResponseSource) -> AsyncIterator[AsyncIterable[Any]]:
    """Await a source if necessary, and close it after the block, so that the model stops generating."""
    items: object = source
    if isinstance(items, Awaitable) and not isinstance(items, AsyncIterable):
        items = await items
    try:
        if not isinstance(items, AsyncIterable):
            raise TypeError(
                f"the source of a response must be an async iterable, not {type(items).__name__}; "
                "use an asynchronous client, such as AsyncOpenAI or AsyncAnthropic, and call create(stream=True)"
            )
        yield items
    finally:
        close = getattr(items, "aclose", None) or getattr(items, "close", None)
        if close is not None and isinstance(closing := close(), Awaitable):
            await closing


async def iter_chunks(source: ResponseSource) -> AsyncIterator[Chunk]:
    """Normalize the items of a response source to one mapping per chunk, and close the source.

    Args:
        source: An async iterable of mappings, pydantic models, or server-sent events. Models are serialized by alias.
            Server-sent events are ``str`` or ``bytes`` and may be split at any position; events whose data is not a
            JSON object, such as ``[DONE]``, are skipped. Optional fields of the protocol are omitted if they are None.
            The application's data, such as a tool's output, keeps its nulls.

    Raises:
        TypeError: The source yielded an item of another type, or only text that has no chunks.
    """
    parser = SseParser()
    has_items = False
    has_chunks = False
    async with open_source(source) as items:
        async for item in items:
            has_items = True
            for chunk in _parse_item(item, parser):
                has_chunks = True
                yield _normalize_nulls(chunk)
    for chunk in parser.feed(SseParser.END_OF_EVENT):
        has_chunks = True
        yield _normalize_nulls(chunk)
    if has_items and not has_chunks:
        raise TypeError(
            "generate must return UI message chunks (AI SDK) or AG-UI events (TanStack AI), as mappings, pydantic "
            "models or SSE text; got only text without such events"
        )


def _parse_item(item: object, parser: SseParser) -> Iterable[Chunk]:
    if isinstance(item, Mapping):
        return [item]
    if isinstance(item, str | bytes):
        return parser.feed(item)
    if hasattr(item, "model_dump"):
        return [_dump_model(item)]
    raise TypeError(f"a chunk must be a mapping, a pydantic model or SSE text, not {type(item).__name__}")


def _dump_model(model: Any) -> Chunk:
    """Serialize a pydantic model without its declared fields that are None."""
    # `exclude_none` would also remove fields from the application's models, such as a tool's output.
    chunk = model.model_dump(mode="json", by_alias=True)
    if not _NESTED_MODEL_FIELDS.isdisjoint(chunk):
        chunk |= model.model_dump(mode="json", by_alias=True, exclude_none=True, include=_NESTED_MODEL_FIELDS)
    extra_fields = getattr(model, "model_extra", None) or {}
    return {name: value for name, value in chunk.items() if value is not None or name in extra_fields}


def _normalize_nulls(chunk: Chunk) -> Chunk:
    """Omit the optional fields that are null, and set a missing payload to null. Pages reject both.

    A payload is missing if it was None and its chunk was serialized without nulls, as in pydantic-ai's SSE text.
    """
    normalized = {name: value for name, value in chunk.items() if value is not None or name not in _OPTIONAL_FIELDS}
    chunk_type = str(chunk.get("type"))
    if chunk_type.startswith("data-"):
        normalized.setdefault("data", None)
    elif chunk_type in _PAYLOAD_FIELDS:
        normalized.setdefault(_PAYLOAD_FIELDS[chunk_type], None)
    return normalized


def encode_chunk(chunk: Chunk) -> bytes:
    """Serialize a chunk. Unlike the producer's encoder, this accepts a delta that ends with half a surrogate pair."""
    return SerializedJson(encode_json(chunk))


def repair_surrogates[T](value: T) -> T:
    """Return a copy of a JSON value in which the halves of surrogate pairs are joined, and lone halves are replaced.

    A model can split a pair across two deltas. JavaScript joins the halves by concatenation, but Python does not, and
    the result cannot be encoded as UTF-8.
    """
    repaired: Any = value
    if type(value) is str:
        repaired = repair_text(str(value))
    elif isinstance(value, list):
        repaired = list(map(repair_surrogates, value))
    elif isinstance(value, dict) and all(type(key) is str for key in value):
        repaired = dict(zip(map(repair_text, value), map(repair_surrogates, value.values()), strict=True))
    elif value is not None and type(value) not in (bool, int, float):
        # The application's own values can have other types, such as tuples, enumerations and integer keys.
        repaired = repair_surrogates(json.loads(json.dumps(value)))
    return cast("T", repaired)


def encode_chunks(chunks: Iterable[Chunk]) -> bytes:
    """Serialize chunks as one append, such as the final message of a lease."""
    return b"[%b]" % b",".join(map(encode_chunk, chunks))


class SseParser:
    """An incremental parser of server-sent events whose data is a JSON object. It skips all other events."""

    END_OF_EVENT = b"\n\n"
    """The input that completes a last event that lacks its terminator."""

    def __init__(self) -> None:
        self._line_ends = LineEndNormalizer()
        self._lines = LineSplitter()
        self._data: list[bytes] = []

    def feed(self, text: str | bytes) -> Iterator[Chunk]:
        """Consume more input and yield the events that it completes."""
        block = self._line_ends.feed(text.encode() if isinstance(text, str) else text)
        for raw_line in self._lines.feed(block):
            line = raw_line.removeprefix(BOM_UTF8)
            if line.startswith(b"data:"):
                self._data.append(line[5:])
            elif not line:
                data = b"\n".join(self._data).strip()
                self._data = []
                if data not in (b"", b"[DONE]"):
                    yield from _parse_object(data)


def _parse_object(data: bytes) -> Iterator[Chunk]:
    try:
        value = json.loads(data)
    except ValueError, RecursionError:
        value = None
    if isinstance(value, dict):
        yield value
    else:
        log.warning("skipped SSE event whose data is not a JSON object", extra={"fields": {"bytes": len(data)}})
