"""Responses that consist of several model calls, with tools that the backend runs between them."""

import json
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from durable_streams_client.ai.chunks import ResponseSource
from durable_streams_client.ai.providers.events import ToolEnd, ToolResult

log = logging.getLogger(__name__)

TOOL_ERROR_TEXT = "The tool failed."
"""The error that the model and the page see. It is generic because an exception can contain secrets."""


@dataclass(frozen=True)
class ToolLoop:
    """A source for ``ui_message_chunks`` and ``ag_ui_events`` that runs tools and returns their results to the model.

    The response ends when the model calls no tool, or a tool that is not in ``tools`` and is therefore the page's.

    Attributes:
        create: Starts a streaming Chat Completions request. It is called as ``create(messages=prompt)``.
        prompt: The messages of the first request. They are not modified.
        tools: Async functions by tool name. Each gets the model's input as keyword arguments, which are not validated,
            and returns a JSON value. An exception is logged, and fails only that tool call.
        max_steps: The maximum number of model calls.
    """

    create: Callable[..., ResponseSource]
    prompt: Sequence[Any]
    tools: Mapping[str, Callable[..., Awaitable[Any]]]
    max_steps: int = 10

    def __post_init__(self) -> None:
        if self.max_steps < 1:
            raise ValueError(f"max_steps must be at least 1, got {self.max_steps}")


async def run_tool(tool: Callable[..., Awaitable[Any]], request: ToolEnd) -> ToolResult:
    """Run a tool, and return its output or its failure."""
    try:
        output = await tool(**request.input)
        json.dumps(output, allow_nan=False)  # An output that cannot be stored would fail the whole response.
    except Exception:
        log.exception("tool call failed", extra={"fields": {"tool": request.call.name}})
        return ToolResult(request.call, None, TOOL_ERROR_TEXT)
    return ToolResult(request.call, output)
