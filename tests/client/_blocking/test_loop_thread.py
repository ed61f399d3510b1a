"""The background event loop of a blocking client."""

import asyncio

from durable_streams_client._blocking.loop_thread import LoopThread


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
