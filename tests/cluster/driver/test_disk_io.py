"""The disk thread: ordering, failures, and shutdown while an fsync hangs."""

import asyncio
import threading
import time
from typing import Any, cast

import pytest

from durable_streams_cluster.driver.disk_io import Disk

Outcome = BaseException | None


class FakeKv:
    """The part of ``Kv`` that the disk thread calls. ``sync`` and ``reclaim`` block until ``unblocked`` is set."""

    def __init__(self, failure: Exception | None = None) -> None:
        self.calls: list[str] = []
        self.started = threading.Event()
        self.unblocked = threading.Event()
        self.unblocked.set()
        self.failure = failure

    def sync(self) -> int:
        self.started.set()
        self.unblocked.wait(30)
        self.calls.append("sync")
        if self.failure is not None:
            raise self.failure
        return 0

    def flush(self) -> None:
        self.calls.append("flush")

    def reclaim(self) -> None:
        self.started.set()
        self.unblocked.wait(30)
        self.calls.append("reclaim")
        if self.failure is not None:
            raise self.failure


def make_disk(store: FakeKv, loop: asyncio.AbstractEventLoop) -> Disk:
    return Disk(cast("Any", store), loop)


def disk_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "disk"]


async def test_close_waits_for_queued_work() -> None:
    store = FakeKv()
    outcomes = list[Outcome]()
    disk = make_disk(store, asyncio.get_running_loop())
    disk.sync(outcomes.append)
    disk.sync(outcomes.append, then_flush=True)
    assert disk.close()
    assert disk.close(), "close should be idempotent"
    assert store.calls == ["sync", "sync", "flush"]
    await asyncio.sleep(0)
    assert outcomes == [None, None]


async def test_sync_failure_is_reported_and_skips_flush() -> None:
    failure = OSError("no disk")
    store = FakeKv(failure)
    outcomes = list[Outcome]()
    disk = make_disk(store, asyncio.get_running_loop())
    disk.sync(outcomes.append, then_flush=True)
    assert disk.close()
    await asyncio.sleep(0)
    assert (store.calls, outcomes) == (["sync"], [failure])


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_close_times_out_on_hung_sync() -> None:
    store = FakeKv()
    outcomes = list[Outcome]()

    async def main() -> None:
        store.unblocked.clear()
        disk = make_disk(store, asyncio.get_running_loop())
        disk.sync(outcomes.append)
        assert store.started.wait(10)
        started_s = time.monotonic()
        assert not disk.close(timeout_s=0.05)
        assert time.monotonic() - started_s < 5

    before = disk_threads()
    asyncio.run(main())
    (thread,) = (candidate for candidate in disk_threads() if candidate not in before)
    assert thread.daemon, "the thread must not block process exit"
    # If the disk recovers after the loop has closed, no callback runs and the thread ends.
    store.unblocked.set()
    thread.join(10)
    assert not thread.is_alive()
    assert (store.calls, outcomes) == (["sync"], [])


async def test_close_store_times_out_on_hung_store() -> None:
    class Hung(FakeKv):
        def close(self) -> None:
            self.started.set()
            self.unblocked.wait(30)
            if self.failure is not None:
                raise self.failure

    store = Hung()
    disk = make_disk(store, asyncio.get_running_loop())
    assert disk.close()
    store.unblocked.clear()
    assert not disk.close_store(timeout_s=0.05)
    (thread,) = (candidate for candidate in threading.enumerate() if candidate.name == "close")
    assert thread.daemon, "the thread must not block process exit"
    store.unblocked.set()
    thread.join(10)
    assert disk.close_store()
    store.failure = OSError("no disk")
    with pytest.raises(OSError, match="no disk"):
        disk.close_store()


async def test_sync_does_not_wait_for_reclaim() -> None:
    store = FakeKv()
    outcomes = list[Outcome]()
    disk = make_disk(store, asyncio.get_running_loop())
    store.unblocked.clear()
    reclaimed = asyncio.get_running_loop().create_future()
    disk.reclaim(reclaimed.set_result)
    assert await asyncio.to_thread(store.started.wait, 30)
    flushed = asyncio.get_running_loop().create_future()
    store.sync = lambda: 0  # type: ignore[method-assign]
    disk.sync(flushed.set_result, then_flush=True)
    assert await flushed is None
    assert store.calls == ["flush"]
    store.failure = OSError("no")
    store.unblocked.set()
    assert await reclaimed is store.failure
    disk.close()
    assert outcomes == []
