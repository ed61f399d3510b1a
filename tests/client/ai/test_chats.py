"""The validation that the chat backends of all frontends share."""

from typing import Any

import pytest

from durable_streams_client.ai import chats


def test_validation_encodes_one_message_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[Any] = []
    monkeypatch.setattr(chats, "encode_chunk", encoded.append)
    chats.validate_messages({"messages": [{"id": "a"}, {"id": "b"}], "model": "m"}, lambda _: True)
    assert encoded == [{"messages": [], "model": "m"}, {"id": "a"}, {"id": "b"}]
