"""The background event loop of a blocking client."""

import asyncio
import contextlib
import threading

import pytest

from durable_streams_client._blocking.loop_thread import LoopThread
from tests.client._blocking.support import TIMEOUT_S, TimeLimit, frozen, poll


def test_discards_grpc_completion_that_arrives_after_close() -> None:
    thread = LoopThread()
    loop = thread.call(asyncio.get_running_loop)
    thread.close()
    completions: list[str] = []
    loop.call_soon_threadsafe(completions.append, "cancelled call")  # As gRPC does from another event loop.
    assert loop.is_closed()
    assert completions == []


def test_run_async_works_on_the_loop_itself() -> None:
    thread = LoopThread()
    try:  # A graph that `Attempt.iterate` runs calls its checkpointer in this way.
        assert thread.run(thread.run_async(asyncio.sleep(0, "result"))) == "result"
    finally:
        thread.close()


def test_calls_to_a_busy_loop_share_one_wakeup(monkeypatch) -> None:
    writes = []
    write = asyncio.SelectorEventLoop._write_to_self
    monkeypatch.setattr(asyncio.SelectorEventLoop, "_write_to_self", lambda loop: writes.append(write(loop)))
    with contextlib.closing(LoopThread()) as thread:
        with frozen(thread):
            futures = [thread.submit(asyncio.sleep(0, number)) for number in range(100)]
        assert [future.result(TIMEOUT_S) for future in futures] == list(range(100))
        assert len(writes) < 10


def test_interrupted_wakeup_still_wakes_the_loop(monkeypatch) -> None:
    def interrupt(_loop):
        monkeypatch.undo()
        raise TimeLimit

    with contextlib.closing(LoopThread()) as thread:
        loop = thread.call(asyncio.get_running_loop)
        poll(lambda: not loop._is_wakeup_pending)
        monkeypatch.setattr(asyncio.SelectorEventLoop, "_write_to_self", interrupt)
        called = threading.Event()
        with pytest.raises(TimeLimit):
            thread.post(called.set)
        assert called.wait(TIMEOUT_S)
        assert thread.submit(asyncio.sleep(0, "later")).result(TIMEOUT_S) == "later"
