"""The encoder for the UI message stream of Vercel's AI SDK, versions 6 and 7."""

from collections.abc import Iterator
from typing import assert_never

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.providers import events
from durable_streams_client.ai.providers.events import Event, Signature, ToolCall


class UIMessageEncoder:
    """An ``events.Encoder`` that writes a response as one message with one step."""

    def start(self) -> Iterator[Chunk]:
        """Yield the chunks that start the message."""
        yield {"type": "start"}
        yield {"type": "start-step"}

    def encode(self, event: Event) -> Iterator[Chunk]:
        """Yield the chunks for an event."""
        match event:
            case events.BlockDelta(block, text):
                yield {"type": f"{block.kind}-delta", "id": block.id, "delta": text}
            case events.BlockStart(block):
                yield {"type": f"{block.kind}-start", "id": block.id}
            case events.BlockEnd(block):
                yield {"type": f"{block.kind}-end", "id": block.id, **_signature_fields(block.signature)}
            case events.ToolStart() | events.ToolDelta() | events.ToolEnd() | events.ToolResult():
                yield from _encode_tool_event(event)
            case events.Source(source_id, url, title) if url:
                yield {"type": "source-url", "sourceId": source_id, "url": url, "title": title}
            case events.Source(source_id, _, title):
                media_type = "application/octet-stream"  # Required, but citations do not state it.
                yield {"type": "source-document", "sourceId": source_id, "mediaType": media_type, "title": title}
            case events.File(url, media_type):
                yield {"type": "file", "url": url, "mediaType": media_type}
            case events.Finish(reason, usage):
                yield {"type": "finish-step"}
                metadata = {"messageMetadata": {"usage": usage}} if usage else {}
                yield {"type": "finish", "finishReason": reason, **metadata}
            case events.Abort():
                pass
            case _:
                assert_never(event)


def _encode_tool_event(event: events.ToolEvent) -> Iterator[Chunk]:
    match event:
        case events.ToolStart(call):
            yield {"type": "tool-input-start", **_call_fields(call), "toolName": call.name}
        case events.ToolDelta(call, text):
            yield {"type": "tool-input-delta", "toolCallId": call.id, "inputTextDelta": text}
        case events.ToolEnd(call, value, error):
            fields = {**_call_fields(call), "toolName": call.name, "input": value, **_signature_fields(call.signature)}
            if error:
                yield {"type": "tool-input-error", **fields, "errorText": error}
                return
            yield {"type": "tool-input-available", **fields}
            if call.approval_id:
                yield {"type": "tool-approval-request", "toolCallId": call.id, "approvalId": call.approval_id}
        case events.ToolResult(call, _, error) if error:
            yield {"type": "tool-output-error", **_call_fields(call), "errorText": error}
        case events.ToolResult(call, output, _):
            yield {"type": "tool-output-available", **_call_fields(call), "output": output}


def _call_fields(call: ToolCall) -> Chunk:
    return {"toolCallId": call.id, **({"providerExecuted": True} if call.is_provider_executed else {})}


def _signature_fields(signature: Signature | None) -> Chunk:
    return {"providerMetadata": signature.provider_metadata} if signature else {}
