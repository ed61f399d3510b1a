"""The JSON of requests: bounded reading, validation and comparison."""

from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any

from starlette.requests import ClientDisconnect, Request

from durable_streams_client.ai.chats.chunks import JSON_TYPE, encode_chunk
from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.json_incremental import count_text_values, parse_integer_or_infinity, parse_json
from durable_streams_client.ai.chats.long_keys import (
    MAX_UNCHECKED_KEYS,
    StoredContent,
    exceeds_key_count,
    find_long_keys,
    require_key_capacity,
    require_stored_keys,
)
from durable_streams_client.ai.chats.user_limits import RequestMeter

MAX_CHAT_BYTES = 64 * 1024 * 1024
"""The size beyond which a chat accepts no more requests, because each request holds the whole chat in memory."""
MAX_DEPTH = 100
"""The maximum nesting of a request. A much deeper message would exceed the recursion limit whenever it is read."""
_MAX_REQUEST_VALUES = 1_000_000
_MIN_HUGE_NUMBER = 2**1024 - 2**970
"""The smallest number that a 64-bit float rounds to infinity."""
_MAX_EXTREME_NUMBERS = 100_000
_MIN_ORDINARY_NUMBER = 1e-50
_MAX_ORDINARY_NUMBER = 1e50
_DEPTH_TEXT = f"the request must not be nested more than {MAX_DEPTH} levels deep"


async def read_json_object(
    request: Request, meter: RequestMeter, read_stored: Callable[[dict[str, Any]], Awaitable[StoredContent]]
) -> dict[str, Any]:
    """Read the body of a request.

    ``read_stored`` reads the chat of a body. It is called only if a limit depends on what the chat has stored.

    Raises:
        RequestError: The body is not a JSON object, is too large or too deeply nested, or exceeds a limit on new IDs,
            keys or numbers.
    """
    # A page on another site can send the user's cookies, but not this header.
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != JSON_TYPE:
        text = "the request must have the header Content-Type: application/json"
        raise RequestError(text, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
    data = bytearray()
    try:
        async for piece in request.stream():
            if len(data) + len(piece) > MAX_CHAT_BYTES:
                text = f"The request exceeds {MAX_CHAT_BYTES // 2**20} MiB."
                raise RequestError(text, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            meter.add_memory(piece)
            data += piece
    except ClientDisconnect:
        raise RequestError("the connection was closed during the upload") from None
    body = await meter.compute(_parse_object, data)
    long_keys = await meter.compute(find_long_keys, body)
    has_many_keys = await meter.compute(exceeds_key_count, body, MAX_UNCHECKED_KEYS, set[str]())
    numbers = await meter.compute(_collect_extreme_numbers, body, list[float]())
    huge_count = await meter.compute(_count_huge_numbers, numbers)
    if long_keys or has_many_keys or huge_count or len(numbers) > _MAX_EXTREME_NUMBERS:
        stored = await meter.compute((await read_stored(body)).to_request)
        await meter.compute(require_stored_keys, long_keys, stored)
        await meter.compute(require_key_capacity, body, stored)
        await meter.compute(_validate_extreme_numbers, numbers, stored)
    return body


def _validate_extreme_numbers(numbers: list[float], stored: object) -> None:
    stored_numbers = _collect_extreme_numbers(stored, [])
    if _count_huge_numbers(numbers) > _count_huge_numbers(stored_numbers):
        raise RequestError("a new number must be within the range of a 64-bit float; send a larger one as a string")
    if len(numbers) > max(_MAX_EXTREME_NUMBERS, len(stored_numbers)):
        text = f"The request exceeds {_MAX_EXTREME_NUMBERS} numbers with a magnitude above 1e50 or below 1e-50."
        raise RequestError(text, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def _collect_extreme_numbers(value: object, numbers: list[float]) -> list[float]:
    """Append the numbers that are slow to encode. A ``generate`` function encodes its prompt on the event loop."""
    if isinstance(value, (dict, list)):
        children = value.values() if isinstance(value, dict) else value
        for child in children:
            _collect_extreme_numbers(child, numbers)
    elif isinstance(value, (int, float)) and (
        0 < abs(value) < _MIN_ORDINARY_NUMBER or abs(value) > _MAX_ORDINARY_NUMBER
    ):
        numbers.append(value)
    return numbers


def _count_huge_numbers(numbers: list[float]) -> int:
    """Count the numbers beyond the range of a 64-bit float, which no browser sends. Encoding takes quadratic time."""
    return sum(abs(number) >= _MIN_HUGE_NUMBER for number in numbers)


def _parse_object(data: bytearray) -> dict[str, Any]:
    text = data.decode("utf-8-sig", errors="replace")
    validate_value_count(count_text_values(text))
    try:
        body = parse_json(text, parse_int=parse_integer_or_infinity)
    except RecursionError:
        raise RequestError(_DEPTH_TEXT) from None
    except ValueError as error:
        raise RequestError(f"the request is not valid JSON: {error}") from error
    if not isinstance(body, dict):
        raise RequestError("the request must be a JSON object")
    if exceeds_depth(body, MAX_DEPTH):
        raise RequestError(_DEPTH_TEXT)
    return body


def validate_value_count(count: int) -> None:
    """Raise ``RequestError`` if a request or a tool result has too many JSON values."""
    if count > _MAX_REQUEST_VALUES:
        text = f"The request exceeds {_MAX_REQUEST_VALUES} JSON values."
        raise RequestError(text, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def validate_messages(messages: Any, is_message: Callable[[Any], bool]) -> None:
    """Raise ``RequestError`` unless a value is a non-empty list of messages that can be stored and read again."""
    if not (isinstance(messages, list) and messages and all(map(is_message, messages))):
        raise RequestError('"messages" must be a non-empty array of UI messages, each with "id", "role" and "parts"')
    require_distinct_ids(messages)
    # One call for all messages would hold another copy of a large chat in memory.
    for message in messages:
        validate_json({"messages": [message]})


def require_distinct_ids(messages: list[Any]) -> None:
    """Raise ``RequestError`` if two messages have the same ID."""
    if len({message["id"] for message in messages}) < len(messages):
        raise RequestError("each message must have a different ID")


def validate_json(request: dict[str, Any]) -> None:
    """Raise ``RequestError`` if a request is too deeply nested, or has a value that JSON cannot represent."""
    if exceeds_depth(request, MAX_DEPTH):
        raise RequestError(_DEPTH_TEXT)
    try:
        encode_chunk(request)
    except ValueError as error:
        raise RequestError(f"the request is not valid JSON: {error}") from error


def exceeds_depth(value: Any, depth: int) -> bool:
    """Return whether a JSON value is nested more than ``depth`` levels deep."""
    if not isinstance(value, dict | list | tuple):
        return False
    children = value.values() if isinstance(value, dict) else value
    return depth == 0 or any(exceeds_depth(child, depth - 1) for child in children)


def is_same(first: Any, second: Any) -> bool:
    """Return whether two JSON values are equal. Unlike ``==``, this distinguishes true from 1 and false from 0."""
    if first is second:
        return True
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(is_same(value, second[name]) for name, value in first.items())
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(is_same, first, second, strict=True))
    return first == second and isinstance(first, bool) == isinstance(second, bool)
