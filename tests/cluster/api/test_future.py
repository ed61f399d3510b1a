"""Delivery of a write's result to callbacks and awaiting tasks."""

import asyncio
import contextlib
import gc
import logging
import weakref

import pytest

from durable_streams_cluster.api.future import WriteFuture, WriteResult
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.streams.outcomes import Deleted, NotFound

DELETED = Deleted(soft=False)


def test_callbacks_run_synchronously_and_once() -> None:
    future = WriteFuture()
    results = list[WriteResult]()
    future.add_done_callback(results.append)
    future.add_done_callback(results.append)
    assert not results
    future.set_result(DELETED)
    future.set_result(NotFound())
    assert results == [DELETED, DELETED]
    future.add_done_callback(results.append)
    assert results == [DELETED] * 3


def test_failing_callback_does_not_block_others(caplog: pytest.LogCaptureFixture) -> None:
    future = WriteFuture()
    results = list[WriteResult]()

    def failing_callback(result: WriteResult) -> None:
        raise ValueError(result)

    future.add_done_callback(failing_callback)
    future.add_done_callback(results.append)
    with caplog.at_level(logging.ERROR):
        future.set_result(DELETED)
    assert results == [DELETED]
    assert [record.message for record in caplog.records] == ["write result callback failed"]


async def test_can_be_awaited_before_and_after_completion() -> None:
    future = WriteFuture()
    failed = WriteFuture()
    waiting = [asyncio.ensure_future(future), asyncio.ensure_future(future), asyncio.ensure_future(failed)]
    await asyncio.sleep(0)
    cancelled = waiting.pop(0)
    cancelled.cancel()
    future.set_result(DELETED)
    failed.set_result(Unavailable("no leader"))
    assert await waiting[0] == await future == DELETED
    for awaitable in (waiting[1], failed):
        with pytest.raises(Unavailable, match="no leader"):
            await awaitable
    assert cancelled.cancelled()


async def test_failed_write_frees_its_request_without_garbage_collection() -> None:
    class Request:
        pass

    async def write(_request: Request) -> None:
        await WriteFuture(_result=ValueError())

    request = Request()
    reference = weakref.ref(request)
    writing = write(request)
    del request
    gc.disable()
    try:
        with contextlib.suppress(ValueError):
            await writing
        assert reference() is None
    finally:
        gc.enable()
