"""The errors of an attempt whose job has ended, against a real node in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest

from durable_streams_client import AttemptFencedError, JobEndedError, JobInfo, Page, Stream
from durable_streams_client.streams.job_log import PAGE_BYTES
from durable_streams_client.types import AppendRequest, AppendResult
from tests.client.fake_transport import make_client
from tests.client.streams.test_attempt import FaultyTransport, new_job, with_rejections, write
from tests.client.streams.test_job import BlindTransport
from tests.client.streams.test_lease import on_every_route

pytestmark = pytest.mark.loop("virtual")


class CountingTransport(FaultyTransport):
    """A transport that counts the bytes of its live reads."""

    followed_bytes = 0

    async def follow(self, *arguments: Any) -> AsyncIterator[Page]:
        async for page in self._transport.follow(*arguments):
            self.followed_bytes += sum(map(len, page.bodies))
            yield page


class SlowTransport(FaultyTransport):
    """A transport that needs half a second for each append."""

    async def _append(self, request: AppendRequest, timeout_s: float) -> AppendResult:
        await asyncio.sleep(0.5)
        return await super()._append(request, timeout_s)


async def fail(stream: Stream, log: bytes, retry_on: tuple[type[Exception], ...] = ()) -> None:
    async with stream.attempt(lease_s=1, retry_on=retry_on) as attempt:
        await attempt.write(log)
        raise OSError


@pytest.mark.parametrize(("retry_on", "status"), [((), "failed"), ((OSError,), "interrupted")])
async def test_failed_attempt_stores_output_that_takes_longer_than_its_lease(
    retry_on: tuple[type[Exception], ...], status: Any
) -> None:
    log = b"x" * 40 * PAGE_BYTES + b"the cause"
    async with new_job() as stream:
        client = make_client(SlowTransport(stream, partial(asyncio.sleep, 0), loses_responses=False))
        with pytest.raises(OSError, match=r"^$"):
            await fail(client.stream(stream.path), log, retry_on)
        assert (await stream.head()).job == JobInfo(status, 1, "OSError")
        await stream.close()
        stored = b"".join([update.data async for update in stream.follow_log(lines=None)])
        assert len(stored) == len(log)


async def test_error_of_failed_attempt_says_that_output_was_rejected() -> None:
    async with new_job() as stream:
        with pytest.raises(OSError, match=r"may not have been stored: .*quota"):
            await fail(with_rejections(stream, lambda body: b"the cause" in body), b"the cause")


@on_every_route
@pytest.mark.parametrize("transport", [FaultyTransport, BlindTransport])
@pytest.mark.parametrize("action", ["run", "append", "complete", "raise"])
async def test_reports_lost_lease(route: str, transport: type[FaultyTransport], action: str) -> None:
    is_connected = asyncio.Event()
    is_connected.set()

    async def work(stream: Stream) -> None:
        client = make_client(transport(stream, is_connected.wait, loses_responses=False))
        async with client.stream(stream.path).attempt(lease_s=1, retry_on=()) as attempt:
            is_connected.clear()
            await asyncio.sleep(3)
            is_connected.set()
            if action == "run":
                await attempt.run(asyncio.Event().wait())
            elif action == "append":
                await attempt.append("late")
            elif action == "raise":
                raise ValueError

    async with new_job(route) as stream:
        with pytest.raises(JobEndedError, match="attempt 1 lost its lease"):
            await work(stream)
        with pytest.raises(JobEndedError, match=r"has failed \(worker lost\)"):
            await write(stream)


@on_every_route
@pytest.mark.parametrize(
    ("ending", "error", "text"),
    [
        (Stream.close, JobEndedError, "was cancelled"),
        (Stream.delete, JobEndedError, "was deleted"),
        (write, AttemptFencedError, "taken over"),
    ],
)
async def test_notices_end_without_reading_back_bulk_output(
    route: str, ending: Any, error: type[Exception], text: str
) -> None:
    async def work(stream: Stream, transport: CountingTransport) -> None:
        async with make_client(transport).stream(stream.path).attempt(lease_s=3600) as attempt:
            for _ in range(40):
                await attempt.write(b"x" * PAGE_BYTES)
                await asyncio.sleep(0.01)
            await ending(stream)
            await asyncio.wait_for(attempt.run(asyncio.Event().wait()), 1)

    async with new_job(route) as stream:
        transport = CountingTransport(stream, partial(asyncio.sleep, 0), loses_responses=False)
        with pytest.raises(error, match=text):
            await work(stream, transport)
        assert transport.followed_bytes < 10 * PAGE_BYTES
