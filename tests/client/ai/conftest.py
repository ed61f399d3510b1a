"""Fixtures for the tests of the chat backends."""

import asyncio
from typing import Any

import pytest


@pytest.fixture
def inline_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the work of threads at once, so that concurrent requests interleave in the same order in every run."""

    async def call(function: Any, *args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    monkeypatch.setattr(asyncio, "to_thread", call)
