"""Progress updates: the chunks that live pages need, but that are transient or that a later chunk can replace."""

from durable_streams_client.ai.chats.chunks import Chunk

MAX_RESPONSE_BYTES = 32 * 1024 * 1024
"""The approximate size of a message at which its response fails, so that it leaves room in its chat."""
MAX_STREAMED_BYTES = 512 * 1024 * 1024
"""The size of all chunks at which a response fails. It bounds a source that sends progress updates forever."""


def progress_key(chunk: Chunk) -> tuple[str, ...] | None:
    """Return the key that a progress update shares with those that replace it, or None for any other chunk."""
    kind = str(chunk.get("type"))
    if kind.startswith("data-") and chunk.get("transient"):
        return ("transient",)
    if kind.startswith("data-") and chunk.get("id") is not None:
        return kind, str(chunk["id"])
    if kind == "tool-output-available" and chunk.get("preliminary"):
        return kind, str(chunk.get("toolCallId"))
    return None


class ResponseMeter:
    """The size limits of one response."""

    def __init__(self) -> None:
        self._streamed_bytes = 0
        self._replaced_bytes = 0
        self._progress_bytes: dict[tuple[str, ...], int] = {}
        """The size of the newest progress update, by key."""

    @property
    def has_progress(self) -> bool:
        """Whether the response has had a progress update."""
        return bool(self._progress_bytes)

    def add(self, chunk: Chunk, size_bytes: int) -> None:
        """Count a chunk, and raise ``ValueError`` if the response exceeds a limit."""
        self._streamed_bytes += size_bytes
        key = progress_key(chunk)
        if key is not None:
            self._replaced_bytes += self._progress_bytes.get(key, 0)
            self._progress_bytes[key] = size_bytes
        if self._streamed_bytes - self._replaced_bytes > MAX_RESPONSE_BYTES:
            raise ValueError(f"the response exceeds {MAX_RESPONSE_BYTES} bytes; refer to large files by URL")
        if self._streamed_bytes > MAX_STREAMED_BYTES:
            raise ValueError(f"the response has streamed over {MAX_STREAMED_BYTES} bytes; send fewer progress updates")
