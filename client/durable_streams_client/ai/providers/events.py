"""The provider-neutral events of a response, which ``ResponseBuilder`` produces and the encoders consume."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol

from durable_streams_client.ai.chats.chunks import Chunk

BlockKind = Literal["text", "reasoning"]
FinishReason = Literal["stop", "length", "tool-calls", "content-filter", "other"]


class Signature(NamedTuple):
    """Opaque reasoning state, which the application sends back to the provider in the next request.

    Attributes:
        value: The signature or the encrypted reasoning.
        provider_metadata: The same, in the form that the AI SDK's package for the provider uses.
    """

    value: str
    provider_metadata: Mapping[str, Any]


@dataclass
class Block:
    """A contiguous piece of text or reasoning. At most one block is open at a time."""

    kind: BlockKind
    id: str
    signature: Signature | None = None
    is_redacted: bool = False


@dataclass(eq=False)
class ToolCall:
    """A tool call. Several can be open at a time.

    Attributes:
        id: The provider's call ID. The builder replaces a missing or duplicate ID when it starts the call.
        name: The tool name.
        is_provider_executed: Whether the provider runs the tool, in which case the page must not.
        has_placeholder: Whether the input is a ``{}`` that is held back, because the real input may still replace it.
        has_text_input: Whether the input is free text. Its deltas then form a JSON string.
        arguments: The input so far, as the provider sent it.
        signature: The reasoning state that Gemini attaches to a call.
        approval_id: The ID of the provider's request for permission to run the tool, if it made one.
        state: The last stage that the builder has emitted.
    """

    id: str
    name: str
    is_provider_executed: bool = False
    has_text_input: bool = False
    has_placeholder: bool = False
    arguments: str = ""
    signature: Signature | None = None
    approval_id: str = ""
    state: Literal["new", "started", "ended"] = "new"


class BlockStart(NamedTuple):
    """The start of a block."""

    block: Block


class BlockDelta(NamedTuple):
    """A non-empty fragment of a block's text."""

    block: Block
    text: str


class BlockEnd(NamedTuple):
    """The end of a block, whose signature is now final."""

    block: Block


class ToolStart(NamedTuple):
    """The start of a tool call, whose ID and name are now final."""

    call: ToolCall


class ToolDelta(NamedTuple):
    """A non-empty fragment of a tool call's input, as JSON text."""

    call: ToolCall
    text: str


class ToolEnd(NamedTuple):
    """The end of a tool call's input. With ``error``, the tool must not run, and ``input`` is the raw text."""

    call: ToolCall
    input: Any
    error: str = ""


class ToolResult(NamedTuple):
    """The output or the error of a tool that the provider ran."""

    call: ToolCall
    output: Any
    error: str = ""


class Source(NamedTuple):
    """A cited web page, or a cited document if ``url`` is empty."""

    id: str
    url: str
    title: str


class File(NamedTuple):
    """A file that the model generated. The URL can be a data URL."""

    url: str
    media_type: str


class Finish(NamedTuple):
    """The end of a response that did not fail. ``usage`` has the token counts, or is empty."""

    reason: FinishReason
    usage: Mapping[str, int]


class Abort(NamedTuple):
    """The end of a response that failed. The caller reports the error to the page."""


ToolEvent = ToolStart | ToolDelta | ToolEnd | ToolResult
Event = BlockStart | BlockDelta | BlockEnd | ToolEvent | Source | File | Finish | Abort


class Encoder(Protocol):
    """A writer of one response in a frontend protocol."""

    def start(self) -> Iterator[Chunk]:
        """Yield the chunks that precede the first event."""
        ...

    def encode(self, event: Event) -> Iterator[Chunk]:
        """Yield the chunks for an event."""
        ...
