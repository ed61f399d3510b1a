"""The limits on the IDs and object keys that a page can add to a chat. "Key" means either of them here.

V8 hashes a string of over 16,383 characters by its length alone, so pages and TypeScript backends take quadratic time
in the number of such keys. A model or the backend can store a long key, and pages may send it back.
V8 also handles many different object keys several times slower than the repeated keys of a table.
"""

import contextlib
import json
import re
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from itertools import islice
from typing import Any, NamedTuple

from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.fields import Fields, get_object, get_objects
from durable_streams_client.ai.chats.json_incremental import mask_escapes

MAX_UNCHECKED_KEYS = 1000
"""The number of new object keys that a request can add to any chat."""
_MAX_DISTINCT_KEYS = 100_000
_MAX_KEY_BYTES = 8192
"""The maximum size of a new key in UTF-8, after its JSON escapes have been decoded."""
_MAX_UNCHECKED_LENGTH = _MAX_KEY_BYTES // 4
"""A character takes at most 4 bytes."""
_MAX_STRINGS = 2_000_000
"""No parser reads more strings than this: text that has more is invalid, or exceeds the limit on values."""


class StoredContent(NamedTuple):
    """All versions of a chat's messages, and its interrupts."""

    messages: Iterable[Fields]
    interrupts: Iterable[Fields] = ()

    def to_request(self) -> Fields:
        """Return the content in the shape of a request. A part that many versions share occurs only once."""
        versions = {id(version): version for version in self.messages}.values()
        parts = {id(part): part for version in versions for part in version["parts"]}.values()
        distinct = [*({**version, "parts": []} for version in versions), {"parts": list(parts)}]
        return {"messages": distinct, "resume": list(self.interrupts)}


def require_stored_keys(keys: set[str], stored: Fields) -> None:
    """Raise ``RequestError`` unless a chat has stored all of these long keys."""
    if not keys <= find_long_keys(stored):
        raise RequestError(f"a new ID or object key must not exceed {_MAX_KEY_BYTES} bytes")


def require_key_capacity(request: Fields, stored: Fields) -> None:
    """Raise ``RequestError`` if a request would give a chat too many different object keys."""
    keys = set(_iter_object_keys(stored))
    if exceeds_key_count(request, max(_MAX_DISTINCT_KEYS, len(keys) + MAX_UNCHECKED_KEYS), keys):
        text = f"The chat would exceed {_MAX_DISTINCT_KEYS} different object keys. Send large data as arrays."
        raise RequestError(text, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def exceeds_key_count(request: Fields, limit: int, keys: set[str]) -> bool:
    """Add the object keys of a request to ``keys``, and return True as soon as there are more than ``limit``."""
    for key in _iter_object_keys(request):
        keys.add(key)
        if len(keys) > limit:
            return True
    return False


def find_long_keys(request: Fields) -> set[str]:
    """Return the long keys of a request, including those in the JSON text of its tool results, which loads parse."""
    return {
        key
        for key in _iter_keys(request)
        if isinstance(key, str)
        and len(key) > _MAX_UNCHECKED_LENGTH
        and len(key.encode(errors="surrogatepass")) > _MAX_KEY_BYTES
    }


def _iter_keys(request: Fields) -> Iterator[object]:
    messages = [get_object(request, "message"), *get_objects(request, "messages")]
    parts = [part for message in messages for part in get_objects(message, "parts")]
    approvals = [get_object(part, "approval") for part in parts if "approval" in part]
    resume = get_objects(request, "resume")
    for owner in (request, *messages, *parts, *approvals, *resume):
        for name, value in owner.items():
            # A string in `messages` is the ID of a stored message.
            if name in ("id", "messages") or name.endswith(("Id", "Ids")):
                yield from value if isinstance(value, list) else [value]
    yield from _iter_object_keys(request, _MAX_UNCHECKED_LENGTH)


def _iter_object_keys(request: Fields, min_text_length: int = 0) -> Iterator[str]:
    """Yield the object keys of a request. In the JSON text of tool results, skip those below ``min_text_length``."""
    messages = [get_object(request, "message"), *get_objects(request, "messages")]
    parts = [part for message in messages for part in get_objects(message, "parts")]
    texts = [part.get("content") for part in parts if part.get("type") == "tool-result"]
    for entry in get_objects(request, "resume"):
        texts += [entry.get("payload"), get_object(entry, "payload").get("payload")]
    for text in texts:
        if isinstance(text, str) and re.match(r"[ \t\n\r]*+[\[{]", text):
            yield from _iter_text_keys(text, min_text_length)
    pending: list[Any] = [request]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            yield from value
            pending += value.values()
        elif isinstance(value, list):
            pending += value


def _iter_text_keys(text: str, min_length: int) -> Iterator[str]:
    """Yield the object keys of JSON text that may reach ``min_length``, without parsing the rest of it."""
    without_escapes = "".join(mask_escapes(text))
    strings = re.finditer(r'("[^"]*+")([ \t\n\r]*+:)?', without_escapes)
    for match in islice(strings, _MAX_STRINGS):
        start, end = match.span(1)
        if match[2] and end - start > min_length:
            with contextlib.suppress(ValueError):
                literal = text[start:end]
                yield json.loads(literal) if "\\" in literal else literal[1:-1]
