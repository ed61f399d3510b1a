"""Tolerant access to the fields of provider events.

Provider clients do not validate events, and compatible servers omit fields or give them other types. These functions
treat a field of the wrong type as missing.
"""

import json
from collections.abc import Mapping
from typing import Any

Fields = Mapping[str, Any]


def get_object(fields: Fields, *path: str) -> Fields:
    """Return the object at a path of field names, or an empty object."""
    for name in path:
        value = fields.get(name)
        fields = value if isinstance(value, Mapping) else {}
    return fields


def get_list(fields: Fields, name: str) -> list[Any]:
    """Return a list field, or an empty list."""
    value = fields.get(name)
    return value if isinstance(value, list) else []


def get_objects(fields: Fields, name: str) -> list[Fields]:
    """Return the objects in a list field."""
    return [item for item in get_list(fields, name) if isinstance(item, Mapping)]


def get_text(fields: Fields, *names: str) -> str:
    """Return the first of the named fields that is a non-empty string, or an empty string."""
    return next((value for name in names if isinstance(value := fields.get(name), str) and value), "")


def get_int(fields: Fields, name: str) -> int | None:
    """Return an integer field, or None."""
    value = fields.get(name)
    return value if isinstance(value, int) else None


def to_text(value: object) -> str:
    """Return a string unchanged, None as an empty string, and any other value as JSON."""
    if value is None:
        return ""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def describe_error(error: object) -> str:
    """Return the message of a provider's error, which is an object or a string."""
    message = get_text(error, "message", "error_message", "error_code") if isinstance(error, Mapping) else ""
    return message or to_text(error) or "the provider reported an error without a message"


def append_text(target: dict[str, Any], name: str, delta: str) -> None:
    """Append to a text field, without copying its text."""
    # CPython extends a string in place only if one local variable refers to it.
    text = target[name]
    target[name] = ""
    try:
        text += delta
    finally:
        target[name] = text
