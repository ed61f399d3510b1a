"""Models of the two frontends, which check the order of chunks and build parts in the corpus's notation."""

import json
from collections.abc import AsyncIterable, AsyncIterator, Iterable
from typing import Any

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.errors import ModelError

Part = dict[str, Any]


async def iterate(items: Iterable[Any]) -> AsyncIterator[Any]:
    for item in items:
        yield item


async def collect(source: AsyncIterable[Chunk]) -> tuple[list[Chunk], str | None]:
    """Return the chunks as a page would read them, and the message of the ``ModelError`` that ended them, if any."""
    chunks: list[Chunk] = []
    try:
        async for chunk in source:
            chunks.append(json.loads(json.dumps(chunk, allow_nan=False)))  # noqa: PERF401  # Keeps a partial result.
    except ModelError as error:
        return chunks, str(error)
    return chunks, None


def build_ui_message(chunks: Iterable[Chunk]) -> list[Part]:
    """Return the parts of a UI message stream. Each block and call must start once, before its deltas, and end."""
    parts: list[Part] = []
    by_id: dict[str, Part] = {}
    open_ids: set[str] = set()
    for chunk in chunks:
        kind, _, stage = chunk["type"].rpartition("-")
        part_id = chunk.get("id") or chunk.get("toolCallId", "")
        if part_id and stage == "start":
            assert part_id not in by_id
            parts.append(by_id.setdefault(part_id, {} if kind == "tool-input" else {kind: ""}))
            open_ids.add(part_id)
        elif stage == "delta":
            assert part_id in open_ids
            if kind != "tool-input":
                by_id[part_id][kind] += chunk["delta"]
        elif part_id:
            if kind in ("text", "reasoning", "tool-input"):
                open_ids.remove(part_id)
            if kind == "tool-input":
                by_id[part_id]["provider_tool" if chunk.get("providerExecuted") else "tool"] = chunk["toolName"]
            names = {"input": "input", "output": "output", "providerMetadata": "metadata", "approvalId": "approval"}
            by_id[part_id] |= {name: chunk[field] for field, name in names.items() if field in chunk}
            by_id[part_id] |= {"error": True} if stage == "error" else {}
        elif kind == "source":
            parts.append({"source": chunk.get("url", chunk["title"])})
        elif stage == "file":
            parts.append({"file": chunk["url"]})
    assert not open_ids
    return parts


def check_ag_ui_order(events: Iterable[Chunk]) -> None:
    """Assert that content arrives only between its start and end events, and that everything that starts ends."""
    open_items: set[tuple[str, str]] = set()
    for event in events:
        kind, _, stage = event["type"].rpartition("_")
        item = kind, event.get("toolCallId") or event.get("messageId", "")
        if stage == "START":
            assert item not in open_items
            open_items.add(item)
        elif stage == "END":
            open_items.remove(item)
        elif stage in ("CONTENT", "ARGS"):
            assert item in open_items
            assert event["delta"]
    assert not open_items
