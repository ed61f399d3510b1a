"""The limits on different object keys and extreme numbers."""

import json
from typing import Any

import pytest
from starlette.requests import Request

from durable_streams_client.ai.chats.errors import RequestError
from durable_streams_client.ai.chats.json_validation import read_json_object
from durable_streams_client.ai.chats.long_keys import StoredContent
from durable_streams_client.ai.chats.user_limits import ChatLimits, UserLimits


async def read_output(output: object, stored: object = None) -> None:
    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": json.dumps({"output": output}).encode()}

    async def read_stored(_: object) -> StoredContent:
        return StoredContent([{"parts": [{"output": stored}]}])

    request = Request({"type": "http", "headers": [(b"content-type", b"application/json")]}, receive)
    async with UserLimits(ChatLimits()).admit("tenant", "ann", is_urgent=False) as meter:
        await read_json_object(request, meter, read_stored)


async def test_chat_with_too_many_keys_accepts_stored_keys_and_few_new_ones() -> None:
    stored = {f"k{index}": None for index in range(100_001)}
    rows = [{f"new{index}": None} for index in range(1001)]
    await read_output([stored, rows[1:], rows[1:]], stored)
    with pytest.raises(RequestError, match="100000 different object keys"):
        await read_output(rows, stored)


async def test_rejects_too_many_extreme_numbers_unless_stored() -> None:
    numbers = [1e-51] * 100_000 + [-1e51]
    await read_output([numbers, 0, 1e-50, -1e50], numbers)
    with pytest.raises(RequestError, match="100000 numbers"):
        await read_output(numbers)
