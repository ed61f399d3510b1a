"""Answers of an AG-UI agent in which each kind of entity has an ``encryptedValue``."""

from typing import Any

VALUES = {"reasoning": ["of reasoning"], "call": ["of call"], "tool": ["of result"], "assistant": ["of text"]}
"""The values of each answer, by the kind of their entity."""


def _encrypted(subtype: str, entity_id: str, value: str) -> dict[str, Any]:
    return {"type": "REASONING_ENCRYPTED_VALUE", "subtype": subtype, "entityId": entity_id, "encryptedValue": value}


def _snapshot(*, has_values: bool) -> dict[str, Any]:
    def value(kind: str) -> dict[str, str]:
        return {"encryptedValue": VALUES[kind][0]} if has_values else {}

    call = {"id": "c", "type": "function", "function": {"name": "search", "arguments": "{}"}, **value("call")}
    messages = [
        {"id": "r", "role": "reasoning", "content": "Thinking", **value("reasoning")},
        {"id": "m", "role": "assistant", "toolCalls": [call]},
        {"id": "n", "role": "tool", "toolCallId": "c", "content": "No match", **value("tool")},
        {"id": "o", "role": "assistant", "content": "Nothing", **value("assistant")},
    ]
    return {"type": "MESSAGES_SNAPSHOT", "messages": messages}


_STEP: list[dict[str, Any]] = [
    {"type": "REASONING_MESSAGE_START", "messageId": "r", "role": "reasoning"},
    {"type": "REASONING_MESSAGE_CONTENT", "messageId": "r", "delta": "Thinking"},
    {"type": "REASONING_MESSAGE_END", "messageId": "r"},
    _encrypted("message", "r", "of reasoning"),
    {"type": "TOOL_CALL_START", "toolCallId": "c", "toolCallName": "search", "parentMessageId": "m"},
    _encrypted("tool-call", "c", "of call"),
    {"type": "TOOL_CALL_ARGS", "toolCallId": "c", "delta": "{}"},
    {"type": "TOOL_CALL_END", "toolCallId": "c"},
    {"type": "TOOL_CALL_RESULT", "messageId": "n", "toolCallId": "c", "role": "tool", "content": "No match"},
    _encrypted("message", "n", "of result"),
]
_TEXT: list[dict[str, Any]] = [
    {"type": "TEXT_MESSAGE_START", "messageId": "o", "role": "assistant"},
    {"type": "TEXT_MESSAGE_CONTENT", "messageId": "o", "delta": "No"},
    _encrypted("message", "o", "of text"),
    {"type": "TEXT_MESSAGE_CONTENT", "messageId": "o", "delta": "thing"},
    {"type": "TEXT_MESSAGE_END", "messageId": "o"},
]
ANSWERS: dict[str, list[dict[str, Any]]] = {
    "encrypted_events": [*_STEP, *_TEXT],
    "encrypted_shorthand": [
        *_STEP,
        {"type": "TEXT_MESSAGE_CHUNK", "messageId": "o", "delta": "No"},
        _encrypted("message", "o", "of text"),
        {"type": "TEXT_MESSAGE_CHUNK", "delta": "thing"},
    ],
    "encrypted_snapshot": [_snapshot(has_values=True)],
    "encrypted_before_snapshot": [*_STEP, *_TEXT, _snapshot(has_values=False)],
}
