"""Conversion of a response source to the messages of a JSON stream, without I/O."""

import json
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from typing import Any

Chunk = Mapping[str, Any]
JSON_TYPE = "application/json"


async def iter_chunks(source: AsyncIterable[Any]) -> AsyncIterator[Chunk]:
    """Normalize the items of a response source to one mapping per chunk.

    Args:
        source: An async iterable of mappings, pydantic models, or server-sent events. Models are serialized by alias,
            without fields that are None. Server-sent events are ``str`` or ``bytes`` and may be split at any position;
            the ``[DONE]`` marker is dropped.

    Raises:
        TypeError: The source yielded an item of another type.
        ValueError: The data of a server-sent event is not a JSON object.
    """
    parser = _SseParser()
    async for item in source:
        if isinstance(item, Mapping):
            yield item
        elif isinstance(item, str | bytes):
            for chunk in parser.feed(item):
                yield chunk
        elif hasattr(item, "model_dump"):
            yield item.model_dump(mode="json", by_alias=True, exclude_none=True)
        else:
            raise TypeError(f"a chunk must be a mapping, a pydantic model or SSE text, not {type(item).__name__}")
    for chunk in parser.feed("\n\n"):
        yield chunk


class _SseParser:
    """An incremental parser of server-sent events that ignores every field except ``data``."""

    def __init__(self) -> None:
        self._partial_line = b""
        self._data: list[bytes] = []

    def feed(self, text: str | bytes) -> Iterator[Chunk]:
        """Consume more input and yield the events that it completes."""
        received = text.encode() if isinstance(text, str) else text
        *lines, self._partial_line = (self._partial_line + received).split(b"\n")
        for line in lines:
            if line.startswith(b"data:"):
                self._data.append(line[5:].removeprefix(b" ").removesuffix(b"\r"))
            elif line in (b"", b"\r") and self._data:
                data, self._data = b"\n".join(self._data), []
                if data != b"[DONE]":
                    yield _parse_object(data)


def _parse_object(data: bytes) -> Chunk:
    value = json.loads(data)
    if not isinstance(value, dict):
        raise ValueError(f"SSE data must be a JSON object, not {type(value).__name__}")  # noqa: TRY004  # Invalid JSON.
    return value
