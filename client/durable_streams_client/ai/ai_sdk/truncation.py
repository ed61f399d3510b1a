"""The detection of a source that has ended early without an error, as when a proxy outlives a relayed agent.

If the model's stream was truncated instead, the AI SDK sends an ordinary finish chunk. Version 7 gives it the reason
``interrupted``. Version 6 gives it ``other``, which version 7 and ``ui_message_chunks`` also use for complete answers.
The source's version is unknown, so that reason proves a truncation only if the last step has left a part open.
"""

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.errors import ModelError

_PART_START_TYPES = ("text-start", "reasoning-start", "tool-input-start")
_PART_END_TYPES = ("text-end", "reasoning-end", "tool-input-available", "tool-input-error")


class TruncationDetector:
    """An observer of the valid chunks of one response."""

    def __init__(self) -> None:
        self._open_part_ids: set[str] = set()
        self._has_started_step = False
        self._is_step_open = False
        self._lacks_finish_reason = False
        self._has_ended_early = False
        """Whether the source has itself reported an error or a stop."""

    def observe(self, chunk: Chunk) -> None:
        """Update the state with the source's next chunk."""
        kind = chunk["type"]
        if kind in _PART_START_TYPES:
            self._open_part_ids.add(_get_part_id(chunk))
        elif kind in _PART_END_TYPES:
            self._open_part_ids.discard(_get_part_id(chunk))
        elif kind == "start-step":
            self._open_part_ids.clear()
            self._has_started_step = True
            self._is_step_open = True
        elif kind == "reset-step":
            self._open_part_ids.clear()
        elif kind == "finish-step":
            self._is_step_open = False
        elif kind == "finish":
            self._is_step_open = False
            self._lacks_finish_reason |= self._proves_truncation(chunk.get("finishReason"))
        elif kind in ("error", "abort"):
            self._has_ended_early = True

    def require_complete(self) -> None:
        """Raise ``ModelError`` if the exhausted source would look complete, but is truncated."""
        if self._has_ended_early:
            return
        if self._lacks_finish_reason:
            raise ModelError(
                "the provider's stream ended before the response was complete: it has no finish reason; "
                "if your server never sends one, pass require_finish_reason=False to AiSdkChats"
            )
        if self._is_step_open:
            raise ModelError(
                "the source ended before the response was complete: its last step has no finish-step; "
                "if it ends this way on purpose, pass require_finish_reason=False to AiSdkChats"
            )

    def _proves_truncation(self, finish_reason: object) -> bool:
        if finish_reason == "other":
            return self._has_started_step and bool(self._open_part_ids)
        return finish_reason == "interrupted"


def _get_part_id(chunk: Chunk) -> str:
    return str(chunk.get("toolCallId", chunk.get("id")))
