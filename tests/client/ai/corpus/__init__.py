"""Hand-written provider streams, one per JSON file. A file's name starts with its format.

The formats are ``chat`` (Chat Completions), ``responses`` and ``anthropic``.
"""

import json
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class ProviderStream:
    """The events of one response, and what a page must show for them.

    Attributes:
        name: The file name without its suffix.
        description: What is special about the stream.
        events: The data of each server-sent event.
        parts: The parts of the message, in order. Each has one of the keys ``text``, ``reasoning``, ``tool`` (which the
            page runs unless it has ``error``), ``provider_tool``, ``source`` and ``file``.
        finish_reason: The finish reason in the AI SDK's spelling, unless the response fails.
        usage: The token counts, if the provider reports them.
        error: Text in the ``ModelError`` that the conversion raises, if the response fails.
    """

    name: str
    description: str
    events: list[dict[str, Any]]
    parts: list[dict[str, Any]]
    finish_reason: str | None = None
    usage: dict[str, int] | None = None
    error: str | None = None

    async def source(self) -> AsyncIterator[dict[str, Any]]:
        """Yield the events, as a source for ``ui_message_chunks`` or ``ag_ui_events``."""
        for event in self.events:
            yield event


STREAMS = [
    ProviderStream(path.stem, **json.loads(path.read_bytes())) for path in sorted(Path(__file__).parent.glob("*.json"))
]
