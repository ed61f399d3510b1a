"""Blocking calls: their deadline, their order, and the isolation of one that hangs."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from durable_streams_cluster.common import dns
from durable_streams_cluster.common.threads import BlockingRunner

pytestmark = pytest.mark.loop("asyncio", timeout_s=20)


@pytest.fixture
def release() -> Iterator[threading.Event]:
    """An event for which calls hang, at most until the end of the test."""
    event = threading.Event()
    yield event
    event.set()


async def test_hung_call_times_out_and_keeps_its_only_thread(release: threading.Event) -> None:
    runner = BlockingRunner("reading the file", timeout_s=0.01)
    for _ in range(3):
        with pytest.raises(TimeoutError, match=r"reading the file did not finish within 0\.01 s"):
            await runner.run(release.wait)
    assert sum(thread.name == "reading the file" for thread in threading.enumerate()) <= 1


async def test_error_of_the_call_reaches_the_caller() -> None:
    def fail() -> None:
        raise TimeoutError("socket timed out")

    with pytest.raises(TimeoutError, match="socket timed out"):
        await BlockingRunner("fetching", timeout_s=20).run(fail)


async def test_calls_run_in_order_and_a_cancelled_one_never_starts(release: threading.Event) -> None:
    runner = BlockingRunner("writing", timeout_s=None)
    written: list[int] = []
    first = asyncio.create_task(runner.run(release.wait))
    writes = [asyncio.create_task(runner.run(written.append, number)) for number in range(3)]
    await asyncio.sleep(0)
    writes[1].cancel()
    await asyncio.wait({writes[1]})
    release.set()
    await asyncio.wait({first, *writes})
    assert written == [0, 2]


async def test_hung_lookups_do_not_delay_another_host(
    release: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    def getaddrinfo(host: str, *_: object, **__: object) -> list[Any]:
        if host == "hung.test":
            release.wait()
        return []

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    hung = asyncio.gather(*(dns.resolve("hung.test", 80) for _ in range(100)))
    await asyncio.sleep(0)
    assert await dns.resolve("healthy.test", 80) == []
    release.set()
    await hung
