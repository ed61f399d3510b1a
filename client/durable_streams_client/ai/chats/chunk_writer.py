"""Batching and merging of the deltas of a model response."""

from dataclasses import dataclass

from durable_streams_client._internal.encoding import SerializedJson, dump_json
from durable_streams_client.ai.chats.chunks import Chunk, encode_chunk
from durable_streams_client.streams.producer import Acknowledgement, Producer

TEXT_FIELDS = {
    # UI message chunks
    "text-delta": "delta",
    "reasoning-delta": "delta",
    "tool-input-delta": "inputTextDelta",
    # AG-UI events
    "TEXT_MESSAGE_CONTENT": "delta",
    "TEXT_MESSAGE_CHUNK": "delta",
    "REASONING_MESSAGE_CONTENT": "delta",
    "REASONING_MESSAGE_CHUNK": "delta",
    "TOOL_CALL_ARGS": "delta",
    "TOOL_CALL_CHUNK": "delta",
}
"""The field that holds the text, for each type of chunk whose text readers concatenate."""
MAX_MERGED_BYTES = 4096
"""The size at which a delta stops growing, because each merge copies it."""


@dataclass(slots=True)
class _Delta:
    """A delta that has been passed to the producer."""

    merge_key: Chunk
    """The result of ``_get_merge_key``, which another delta must share to be merged with this one."""
    record: bytes
    """The serialized chunk, whose last field is the text."""
    ack: Acknowledgement


class ChunkWriter:
    """A writer that lets the deltas of a response linger in its producer, and sends all other chunks at once.

    The first delta of a part is also sent at once, because the user is waiting for it. A later delta is merged into
    the previous one if that has not been sent, and if the two differ only in their text and AG-UI's timestamp.
    """

    def __init__(self, producer: Producer) -> None:
        self._producer = producer
        self._previous: _Delta | None = None
        """The previous chunk, if it was a delta."""
        self._started_parts: set[tuple[str, str]] = set()
        """The type and the ID of each part that has had text since the last chunk that was not a delta."""

    async def write(self, chunk: Chunk) -> None:
        """Pass a chunk to the producer. Waits for buffer space, but not for the commit.

        Raises:
            TypeError, ValueError: The chunk has no JSON form.
            DurableStreamError: The producer has stopped.
        """
        text_field = TEXT_FIELDS.get(str(chunk.get("type")))
        if text_field is not None and isinstance(text := chunk.get(text_field), str):
            await self._write_delta(chunk, text_field, text)
        else:
            await self._producer.append(encode_chunk(chunk))
            self._producer.end_linger()
            self._previous = None
            self._started_parts.clear()

    async def _write_delta(self, chunk: Chunk, text_field: str, text: str) -> None:
        merge_key = _get_merge_key(chunk, text_field)
        previous = self._previous
        if previous is not None and previous.merge_key == merge_key and len(previous.record) < MAX_MERGED_BYTES:
            # Serializing the whole chunk again for each token would take an eighth of a backend's CPU time.
            merged = SerializedJson(previous.record[: -len(b'"}')] + dump_json(text)[len(b'"') :] + b"}")
            if self._producer.replace_last(previous.ack, merged):
                previous.record = merged
                return
        part = chunk["type"], _get_part_id(chunk)
        text_last = dict(chunk)
        text_last[text_field] = text_last.pop(text_field)
        record = encode_chunk(text_last)
        ack = await self._producer.append(record)
        self._previous = _Delta(merge_key, record, ack) if text or part in self._started_parts else None
        if part not in self._started_parts:
            self._producer.end_linger()
            if text:
                self._started_parts.add(part)


def merge_deltas(chunks: list[Chunk], max_characters: int) -> list[Chunk]:
    """Merge adjacent deltas by the rule of ``ChunkWriter``, unless their text would exceed ``max_characters``."""
    merged: list[Chunk] = []
    previous_key: Chunk | None = None
    for chunk in chunks:
        text_field = TEXT_FIELDS.get(str(chunk.get("type")))
        if text_field is None or not isinstance(text := chunk.get(text_field), str):
            merged.append(chunk)
            previous_key = None
            continue
        key = _get_merge_key(chunk, text_field)
        if key == previous_key and len(merged[-1][text_field]) + len(text) <= max_characters:
            merged[-1] = {**merged[-1], text_field: merged[-1][text_field] + text}
        else:
            merged.append(chunk)
        previous_key = key
    return merged


def _get_merge_key(delta: Chunk, text_field: str) -> Chunk:
    """Return the fields that must be equal for two deltas to be merged.

    Values other than strings are serialized, because Python considers 0 equal to False, and because the source may
    change a nested value before it yields the next delta.
    """
    key = {name: value if isinstance(value, str) else dump_json(value) for name, value in delta.items()}
    del key[text_field]
    if _is_ag_ui_event(delta):
        key.pop("timestamp", None)
    return key


def _get_part_id(delta: Chunk) -> str:
    if delta["type"].startswith(("tool-", "TOOL_")):
        return str(delta.get("toolCallId"))
    return str(delta.get("messageId" if _is_ag_ui_event(delta) else "id"))


def _is_ag_ui_event(chunk: Chunk) -> bool:
    return str(chunk["type"]).isupper()
