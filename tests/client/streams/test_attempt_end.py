"""The errors of an attempt whose job has ended, against a real node in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest

from durable_streams_client import AttemptFencedError, JobEndedError, Page, Stream
from durable_streams_client.streams.job_log import PAGE_BYTES
from tests.client.fake_transport import make_client
from tests.client.streams.test_attempt import FaultyTransport, new_job, write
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
