"""The disk thread: ordering, failures, and shutdown while an fsync hangs."""

import asyncio
import threading
import time
from typing import Any, cast

import pytest

from durable_streams_cluster.driver.disk_io import Disk

Outcome = BaseException | None


class Store:
    """The part of ``Kv`` that the disk thread calls. ``sync`` and ``reclaim`` block until ``unblocked`` is set."""

    def __init__(self, failure: Exception | None = None) -> None:
        self.calls: list[str] = []
        self.begun = threading.Event()
        self.working = threading.Event()
        self.working.set()
        self.failure = failure

    def sync(self) -> int:
        self.begun.set()
        self.working.wait(30)
        self.calls.append("sync")
        if self.failure is not None:
            raise self.failure
        return 0

    def flush(self) -> None:
        self.calls.append("flush")

    def reclaim(self) -> None:
        self.begun.set()
        self.working.wait(30)
        self.calls.append("reclaim")
        if self.failure is not None:
            raise self.failure


def disk_of(store: Store, loop: asyncio.AbstractEventLoop) -> Disk:
    return Disk(cast("Any", store), loop)


def disk_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "disk"]


def test_close_waits_for_what_is_queued() -> None:
    async def main() -> None:
        store, outcomes = Store(), list[Outcome]()
        disk = disk_of(store, asyncio.get_running_loop())
        disk.sync(outcomes.append)
        disk.sync(outcomes.append, then_flush=True)
        assert disk.close()
        assert disk.close(), "close should be idempotent"
        assert store.calls == ["sync", "sync", "flush"]
        await asyncio.sleep(0)
        assert outcomes == [None, None]

    asyncio.run(main())


def test_a_failure_is_handed_on_and_nothing_is_flushed() -> None:
    async def main() -> None:
        failure = OSError("no disk")
        store, outcomes = Store(failure), list[Outcome]()
        disk = disk_of(store, asyncio.get_running_loop())
        disk.sync(outcomes.append, then_flush=True)
        assert disk.close()
        await asyncio.sleep(0)
        assert (store.calls, outcomes) == (["sync"], [failure])

    asyncio.run(main())


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_close_gives_up_on_a_sync_that_hangs() -> None:
    store, outcomes = Store(), list[Outcome]()

    async def main() -> None:
        store.working.clear()
        disk = disk_of(store, asyncio.get_running_loop())
        disk.sync(outcomes.append)
        assert store.begun.wait(10)
        began = time.monotonic()
        assert not disk.close(timeout_s=0.05)
        assert time.monotonic() - began < 5

    before = disk_threads()
    asyncio.run(main())
    (thread,) = (one for one in disk_threads() if one not in before)
    assert thread.daemon, "the thread must not block process exit"
    # If the disk recovers after the loop has closed, no callback runs and the thread ends.
    store.working.set()
    thread.join(10)
    assert not thread.is_alive()
    assert (store.calls, outcomes) == (["sync"], [])


def test_a_store_that_does_not_close_is_given_up() -> None:
    class Hung(Store):
        def close(self) -> None:
            self.begun.set()
            self.working.wait(30)
            if self.failure is not None:
                raise self.failure

    async def main() -> None:
        store = Hung()
        disk = disk_of(store, asyncio.get_running_loop())
        assert disk.close()
        store.working.clear()
        assert not disk.release(timeout_s=0.05)
        (thread,) = (one for one in threading.enumerate() if one.name == "close")
        assert thread.daemon, "the thread must not block process exit"
        store.working.set()
        thread.join(10)
        assert disk.release()
        store.failure = OSError("no disk")
        with pytest.raises(OSError, match="no disk"):
            disk.release()

    asyncio.run(main())


def test_a_sync_does_not_wait_for_a_reclaim() -> None:
    async def main() -> None:
        store, outcomes = Store(), list[Outcome]()
        disk = disk_of(store, asyncio.get_running_loop())
        store.working.clear()
        reclaimed = asyncio.get_running_loop().create_future()
        disk.reclaim(reclaimed.set_result)
        assert await asyncio.to_thread(store.begun.wait, 30)
        flushed = asyncio.get_running_loop().create_future()
        store.sync = lambda: 0  # type: ignore[method-assign]
        disk.sync(flushed.set_result, then_flush=True)
        assert await flushed is None
        assert store.calls == ["flush"]
        store.failure = OSError("no")
        store.working.set()
        assert await reclaimed is store.failure
        disk.close()
        assert outcomes == []

    asyncio.run(main())
