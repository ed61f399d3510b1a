"""The background event loop of a blocking client."""

import asyncio

from durable_streams_client._loop_thread import LoopThread


def test_discards_grpc_completion_that_arrives_after_close() -> None:
    thread = LoopThread()
    loop = thread.call(asyncio.get_running_loop)
    thread.close()
    completions: list[str] = []
    loop.call_soon_threadsafe(completions.append, "cancelled call")  # As gRPC does from another event loop.
    assert loop.is_closed()
    assert completions == []
