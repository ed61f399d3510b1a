"""Stored events that ``MessageBuilder`` cannot apply."""

import pytest

from durable_streams_client.ai.chats.throttled_log import ThrottledLog
from durable_streams_client.ai.tanstack import messages


def test_skips_malformed_events_and_warns(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(messages, "log", ThrottledLog(__name__))
    builder = messages.MessageBuilder()
    for _ in range(2):
        builder.apply({"type": "MESSAGES_SNAPSHOT", "messages": [None]})
    assert builder.messages == []
    assert caplog.messages == ["skipping a malformed 'MESSAGES_SNAPSHOT' event of a chat"]
