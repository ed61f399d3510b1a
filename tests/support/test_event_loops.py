"""The event loop with virtual time."""

import asyncio
import threading

import pytest

pytestmark = pytest.mark.loop("virtual")


async def test_virtual_time_stands_still_while_a_worker_thread_runs() -> None:
    """Otherwise, a timeout would expire whenever a busy machine delays the thread that decodes a large append."""
    loop = asyncio.get_running_loop()
    has_time_advanced = threading.Event()
    loop.call_later(1, has_time_advanced.set)
    assert not await asyncio.to_thread(has_time_advanced.wait, 0.1)
    assert loop.time() == 0
    await asyncio.sleep(2)
    assert has_time_advanced.is_set()
