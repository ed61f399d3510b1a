"""Fixtures for the tests of the blocking API."""

import threading
from typing import Any

import pytest

from durable_streams_client._blocking.loop_thread import _EventLoop


@pytest.fixture
def handoffs(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Record the callbacks that the test's thread passes to the loop of any blocking client."""
    callbacks: list[object] = []
    test_thread = threading.current_thread()
    schedule = _EventLoop.call_soon_threadsafe

    def record(loop: _EventLoop, callback: Any, *args: Any, **options: Any) -> object:
        if threading.current_thread() is test_thread:
            callbacks.append(callback)
        return schedule(loop, callback, *args, **options)

    monkeypatch.setattr(_EventLoop, "call_soon_threadsafe", record)
    return callbacks
