"""The selection of a chat's removed messages, in linear time."""

import json
from collections.abc import Sequence
from typing import Any


def select_removed(removed: Sequence[dict[str, Any]], conversation: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the first copy of each removed version that has not returned to the conversation."""
    numbers_by_text: dict[str, int] = {}
    # Many versions can share a large part, which is serialized only once.
    numbers_by_identity: dict[int, int] = {}

    def number_part(part: object) -> int:
        if id(part) not in numbers_by_identity:
            text = _encode(part)
            numbers_by_identity[id(part)] = numbers_by_text.setdefault(text, len(numbers_by_text))
        return numbers_by_identity[id(part)]

    def to_key(message: dict[str, Any]) -> str:
        return _encode({**message, "parts": list(map(number_part, message["parts"]))})

    seen = set(map(to_key, conversation))
    distinct = {id(message): message for message in removed}
    selected = []
    for message in distinct.values():
        key = to_key(message)
        if key not in seen:
            seen.add(key)
            selected.append(message)
    return selected


def _encode(value: object) -> str:
    # Unlike `encode`, `iterencode` runs Python code, so it does not hold the GIL for the whole value.
    return "".join(json.JSONEncoder(sort_keys=True).iterencode(value))
