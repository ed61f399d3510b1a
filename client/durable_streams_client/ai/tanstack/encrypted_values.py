"""The storage of AG-UI's encrypted values, which an agent needs back in its next prompt. Performs no I/O.

TanStack AI has no field for the value of a message or of a tool result. It would store such a value as the signature of
the latest reasoning, and overwrite the real one. These values are therefore stored in ``metadata.tanstack.signature``,
so that they stay with their entity in every page and in every copy of a message.
"""

from durable_streams_client.ai.chats.chunks import Chunk
from durable_streams_client.ai.chats.fields import get_object, get_objects, get_text


def get_encrypted_value(entity: Chunk) -> str:
    """Return the value of a stored message or tool result, or an empty string."""
    return get_text(get_object(entity, "metadata", "tanstack"), "signature")


class EncryptedValueEncoder:
    """A converter of one response's encrypted values to metadata."""

    def __init__(self) -> None:
        self._updates: dict[str, Chunk] = {}
        """For each message and tool result, by its message ID, an event that can change only its metadata."""
        self._reasoning_ids: set[str] = set()
        """Some agents give reasoning the ID of its message. A value for such an ID belongs to the reasoning."""
        self._values: dict[tuple[str, str], str] = {}
        """The values by their subtype and entity ID, for a snapshot that omits them."""

    def apply(self, event: Chunk) -> Chunk:
        """Return the event to store."""
        scope = {"subagentRunId": event["subagentRunId"]} if "subagentRunId" in event else {}
        match event:
            case {"type": "TEXT_MESSAGE_START", "messageId": str(key)} | {"parentMessageId": str(key)}:
                self._updates.setdefault(key, {"type": "TEXT_MESSAGE_END", "messageId": key, **scope})
            case {"type": "TEXT_MESSAGE_CHUNK", "messageId": str(key)}:
                # After an end event, a chunk without an ID could not continue the text.
                self._updates[key] = {"type": "TEXT_MESSAGE_CHUNK", "messageId": key, "delta": "", **scope}
            case {"type": "TOOL_CALL_RESULT", "messageId": str(key)}:
                self._updates[key] = event
            case {"type": "REASONING_MESSAGE_START" | "REASONING_MESSAGE_CHUNK", "messageId": str(key)}:
                self._reasoning_ids.add(key)
            case {"type": "MESSAGES_SNAPSHOT", "messages": list()}:
                return {**event, "messages": list(map(self._encode_message, get_objects(event, "messages")))}
            case {"type": "REASONING_ENCRYPTED_VALUE", "entityId": str(key), "encryptedValue": str(value)} if value:
                subtype = get_text(event, "subtype")
                self._values[subtype, key] = value
                if subtype == "message" and key in self._updates and key not in self._reasoning_ids:
                    return _add_metadata(self._updates[key], signature=value)
            case _:
                pass
        return event

    def _encode_message(self, message: Chunk) -> Chunk:
        """Return a message of a snapshot, with its own value and those of its tool calls in its metadata."""
        key = get_text(message, "id")
        value = self._find_value("message", message)
        if message.get("role") == "reasoning":
            return {**message, "encryptedValue": value} if value else message
        if message.get("role") == "tool":
            fields = {name: message[name] for name in ("toolCallId", "content", "metadata") if name in message}
            state = {"state": "output-error"} if message.get("error") else {}
            self._updates[key] = {"type": "TOOL_CALL_RESULT", "messageId": key, **fields, **state}
        else:
            self._updates[key] = {"type": "TEXT_MESSAGE_END", "messageId": key}
        if value and key not in self._reasoning_ids:
            message = _add_metadata(message, signature=value)
        for call in get_objects(message, "toolCalls"):
            if value := self._find_value("tool-call", call):
                by_id = get_object(message, "metadata", "tanstack", "toolCallMetadata")
                call_id = get_text(call, "id")
                metadata = {**get_object(by_id, call_id), "thoughtSignature": value}
                message = _add_metadata(message, toolCallMetadata={**by_id, call_id: metadata})
        return message

    def _find_value(self, subtype: str, entity: Chunk) -> str:
        return get_text(entity, "encryptedValue") or self._values.get((subtype, get_text(entity, "id")), "")


def _add_metadata(target: Chunk, **fields: object) -> Chunk:
    metadata = get_object(target, "metadata")
    return {**target, "metadata": {**metadata, "tanstack": {**get_object(metadata, "tanstack"), **fields}}}
