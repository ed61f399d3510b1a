"""Whatever yields an answer, as messages of a JSON stream. Pure."""

import json
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from typing import Any

Chunk = Mapping[str, Any]
JSON_TYPE = "application/json"


async def chunks_of(source: AsyncIterable[Any]) -> AsyncIterator[Chunk]:
    """The chunks of an answer, one by one.

    Args:
        source: yields mappings, or models of pydantic, whose fields are named as JSON has them, and those that are None
            left out; or ``str`` and ``bytes`` of server-sent events, cut anywhere, whose ``[DONE]`` is left out.

    Raises:
        TypeError: it yields something else.
        ValueError: an event is no JSON object.
    """
    events = _Events()
    async for item in source:
        if isinstance(item, Mapping):
            yield item
        elif isinstance(item, str | bytes):
            for chunk in events.take(item):
                yield chunk
        elif hasattr(item, "model_dump"):
            yield item.model_dump(mode="json", by_alias=True, exclude_none=True)
        else:
            raise TypeError(f"a chunk is a mapping, a pydantic model or text of events, not {type(item).__name__}")
    for chunk in events.take("\n\n"):
        yield chunk


class _Events:
    """Text of server-sent events, of which only the data counts."""

    def __init__(self) -> None:
        self._rest = b""
        self._data: list[bytes] = []

    def take(self, text: str | bytes) -> Iterator[Chunk]:
        """The events that are whole by now."""
        *lines, self._rest = (self._rest + (text.encode() if isinstance(text, str) else text)).split(b"\n")
        for line in lines:
            if line.startswith(b"data:"):
                self._data.append(line[5:].removeprefix(b" ").removesuffix(b"\r"))
            elif line in (b"", b"\r") and self._data:
                data, self._data = b"\n".join(self._data), []
                if data != b"[DONE]":
                    yield _object(data)


def _object(data: bytes) -> Chunk:
    found = json.loads(data)
    if not isinstance(found, dict):
        raise ValueError(f"an event has {type(found).__name__} for data, and not an object")  # noqa: TRY004  # of JSON
    return found
