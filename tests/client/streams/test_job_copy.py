"""The markers of a copied job, and the status of a job whose marker the server does not report."""

import asyncio
import json
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_client import JobEndedError, JobInfo, OffsetMismatchError, Stream
from durable_streams_client.streams.job_copy import MarkerWriter, find_marker_attempt
from durable_streams_client.types import AppendRequest, AppendResult
from tests.client.streams.test_attempt import final_state, new_job, watch
from tests.client.streams.test_lease import on_every_route

pytestmark = pytest.mark.loop("virtual")

RUNNING = {"$attempt": 2, "status": "running"}
FAILED = {"$attempt": 2, "status": "failed", "reason": "exit status 3"}


def encode(message: Any) -> bytes:
    return json.dumps(message).encode()


@pytest.mark.parametrize(
    "message",
    [
        [RUNNING],
        {"$attempt": 2, "output": RUNNING},
        {**RUNNING, "$attempt": "2"},
        {**RUNNING, "$attempt": -1},
        {**RUNNING, "$attempt": 2**53},
    ],
)
def test_other_messages_are_not_markers(message: Any) -> None:
    assert find_marker_attempt(encode(message)) is None


@on_every_route
@pytest.mark.parametrize("loses_responses", [False, True])
async def test_each_copy_stores_its_markers_once(
    route: str, monkeypatch: pytest.MonkeyPatch, *, loses_responses: bool
) -> None:
    async with new_job(route) as stream:
        send = stream._session.transport.begin_append

        async def send_twice(request: AppendRequest, timeout_s: float) -> AppendResult:
            await send(request, timeout_s)
            return replace(await send(request, timeout_s), resent=True)

        if loses_responses:
            monkeypatch.setattr(stream._session.transport, "begin_append", send_twice)
        for markers in [RUNNING], [RUNNING, FAILED], [FAILED]:
            writer = MarkerWriter(stream, (await stream.head()).offset)
            for marker in markers:
                await writer.append(encode(marker), 2)
        assert (await stream.read_all()).json() == [RUNNING, RUNNING, FAILED, FAILED]
        assert (await stream.head()).job == JobInfo("failed", 2, "exit status 3")


async def test_concurrent_copy_does_not_repeat_a_marker() -> None:
    async with new_job() as stream:
        start = (await stream.head()).offset
        await MarkerWriter(stream, start).append(encode(RUNNING), 2, start)
        with pytest.raises(OffsetMismatchError):
            await MarkerWriter(stream, start).append(encode(RUNNING), 2, start)
        assert (await stream.read_all()).json() == [RUNNING]


@on_every_route
@pytest.mark.parametrize("lines", [None, 5])
@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([RUNNING, FAILED], ("failed", 2, "exit status 3")),
        ([RUNNING, *[{"$attempt": 2, "text": "x" * 10_000}] * 10], ("cancelled", 2, "stream closed")),
        ([], ("cancelled", 0, "stream closed")),
    ],
)
async def test_readers_take_an_unreported_status_from_the_messages(
    route: str, lines: int | None, messages: list[Any], expected: tuple[str, int, str]
) -> None:
    async with new_job(route) as stream:
        for message in messages:
            await stream.append(message)
        await stream.close()
        updates = [update async for update in stream.follow_log(lines=lines)]
        state = [state async for state in stream.follow_job()][-1]
        assert {(job.status, job.attempt, job.reason) for job in [*updates, state]} == {expected}


async def read_whole_log(stream: Stream, lines: int | None) -> tuple[str, str]:
    updates = [update async for update in stream.follow_log(lines=lines)]
    return updates[-1].status, "".join(update.text for update in updates)


@on_every_route
@pytest.mark.parametrize("is_fork", [False, True])
async def test_readers_of_an_open_copy_stop_at_the_final_marker(route: str, *, is_fork: bool) -> None:
    async with new_job(route) as stream, asyncio.timeout(60):
        markers = MarkerWriter(stream, (await stream.head()).offset)
        await markers.append(encode(RUNNING), 2)
        await stream.append({"$attempt": 2, "text": "log"})
        await stream.append("output")
        live_log = asyncio.create_task(read_whole_log(stream, 10))
        live_state = asyncio.create_task(final_state(stream))
        await asyncio.sleep(1)
        await markers.append(encode(FAILED), 2)
        copy = await stream.fork("fork") if is_fork else stream
        assert await live_log == await read_whole_log(copy, 10) == await read_whole_log(copy, None) == ("failed", "log")
        assert await live_state == await final_state(copy) == ("failed", 2, ["output"])
        assert await watch(copy, resume=(await watch(copy))[-1]) == []


async def test_open_copy_of_an_ended_job_takes_no_attempt() -> None:
    async with new_job() as stream:
        await MarkerWriter(stream, (await stream.head()).offset).append(encode(FAILED), 2)
        with pytest.raises(JobEndedError, match="has failed"):
            await stream.attempt().__aenter__()
        assert (await stream.read_all()).json() == [FAILED]


async def test_fork_before_the_final_marker_has_not_ended() -> None:
    async with new_job() as stream:
        async with stream.attempt():
            offset = (await stream.head()).offset
        fork = await stream.fork("fork", offset=offset)
        log = asyncio.create_task(read_whole_log(fork, None))
        state = asyncio.create_task(final_state(fork))
        await asyncio.sleep(60)
        await fork.close()
        assert await log == ("cancelled", "")
        assert await state == ("cancelled", 1, [])
        assert (await fork.head()).job.status == "cancelled"
