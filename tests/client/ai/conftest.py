"""Fixtures for the tests of the chat backends."""

import asyncio
from typing import Any

import pytest


@pytest.fixture
def inline_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep virtual time from advancing while a thread works."""

    async def call(function: Any, *args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    monkeypatch.setattr(asyncio, "to_thread", call)
