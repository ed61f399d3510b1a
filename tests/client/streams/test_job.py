"""Every way in which a job can end, as its stream, its metadata and a live listing report it."""

import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import pytest

from durable_streams_client import JobEndedError, JobInfo, LeaseExpiredError, Stream, StreamNotFoundError, WriterLease
from durable_streams_client.types import Page
from tests.client.fake_transport import make_client
from tests.client.streams.test_attempt import (
    FaultyTransport,
    kill_attempt,
    new_job,
    with_faults,
    with_rejections,
    write,
)
from tests.client.streams.test_lease import LONG_S, new_stream, on_every_route

pytestmark = pytest.mark.loop("virtual")
on_http_routes = pytest.mark.parametrize("route", ["http", "gateway"])
"""The in-process gRPC channel cannot watch a prefix. ``tests/e2e/test_job_logs.py`` does so over gRPC."""

RetryOn = tuple[type[Exception], ...]
RETRY: RetryOn = (Exception,)
SECRET = "password=hunter2"


class TimeLimit(BaseException):
    pass


class BlindTransport(FaultyTransport):
    """A transport whose live reads report nothing, like those of a worker that has just resumed after a pause."""

    async def follow(self, *_: object) -> AsyncIterator[Page]:
        yield await asyncio.Future()


async def throw(error: BaseException, retry_on: RetryOn, stream: Stream) -> None:
    with pytest.raises(type(error)):
        async with stream.attempt(retry_on=retry_on):
            raise error


async def exceed_quota(rejected: bytes, retry_on: RetryOn, stream: Stream) -> None:
    with pytest.raises(Exception, match="quota"):
        async with with_rejections(stream, lambda body: rejected in body).attempt(retry_on=retry_on) as attempt:
            await attempt.append("output")


async def pause(retry_on: RetryOn, stream: Stream) -> None:
    is_running = asyncio.Event()
    is_running.set()
    with contextlib.suppress(LeaseExpiredError, JobEndedError):
        async with with_faults(stream, is_running.wait).attempt(lease_s=1, retry_on=retry_on) as attempt:
            is_running.clear()
            asyncio.get_running_loop().call_later(3, is_running.set)
            await attempt.run(asyncio.Event().wait())


async def cancel_running(stream: Stream) -> None:
    with contextlib.suppress(JobEndedError):
        async with stream.attempt():
            await stream.close()


async def fence(stream: Stream) -> None:
    with contextlib.suppress(JobEndedError):
        async with stream.attempt(retry_on=()):
            await write(stream)
            raise ValueError


ENDINGS: dict[str, tuple[Callable[[Stream], Awaitable[object]], JobInfo]] = {
    "success": (write, JobInfo("completed", 1)),
    "retried exception": (partial(throw, OSError(SECRET), RETRY), JobInfo("interrupted", 1, "OSError")),
    "other exception": (partial(throw, KeyError(SECRET), (OSError,)), JobInfo("failed", 1, "KeyError")),
    "command": (partial(throw, subprocess.CalledProcessError(2, SECRET), ()), JobInfo("failed", 1, "exit status 2")),
    "time limit": (partial(throw, TimeLimit(), RETRY), JobInfo("interrupted", 1, "TimeLimit")),
    "last time limit": (partial(throw, TimeLimit(), ()), JobInfo("failed", 1, "TimeLimit")),
    "last exit": (partial(throw, SystemExit(SECRET), ()), JobInfo("failed", 1, "SystemExit")),
    "death": (kill_attempt, JobInfo("interrupted", 1, "worker lost")),
    "last death": (partial(kill_attempt, retry_on=()), JobInfo("failed", 1, "worker lost")),
    "pause": (partial(pause, RETRY), JobInfo("interrupted", 1, "worker lost")),
    "pause without retry": (partial(pause, (OSError,)), JobInfo("failed", 1, "LeaseExpiredError")),
    "last pause": (partial(pause, ()), JobInfo("failed", 1, "worker lost")),
    "quota": (partial(exceed_quota, b"output", RETRY), JobInfo("interrupted", 1, "QuotaExceededError")),
    "last quota": (partial(exceed_quota, b"output", ()), JobInfo("failed", 1, "QuotaExceededError")),
    "quota at start": (partial(exceed_quota, b"running", ()), JobInfo("failed", 1, "QuotaExceededError")),
    "cancellation": (cancel_running, JobInfo("cancelled", 1, "stream closed")),
    "early cancellation": (Stream.close, JobInfo("cancelled", 0, "stream closed")),
    "fencing": (fence, JobInfo("completed", 2)),
}


async def assert_all_readers_report(
    stream: Stream, end: Callable[[Stream], Awaitable[object]], expected: JobInfo, duration_s: float = LONG_S
) -> None:
    seen: dict[str, JobInfo] = {}

    async def follow_job() -> None:
        async for state in stream.follow_job():
            seen["job"] = JobInfo(state.status, state.attempt, state.reason)

    async def follow_log() -> None:
        async for update in stream.follow_log():
            seen["log"] = JobInfo(update.status, update.attempt, update.reason)

    async def follow_list() -> None:
        async for (row,) in make_client(stream._session.transport).follow_newest(""):
            seen["list"] = row.job

    readers = [asyncio.create_task(follow()) for follow in (follow_job, follow_log, follow_list)]
    await asyncio.sleep(1)
    await end(stream)
    await asyncio.sleep(duration_s)
    for reader in readers:
        reader.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await reader
    head = await stream.head()
    assert seen == {"job": expected, "log": expected, "list": expected}
    assert head.job == expected
    assert head.closed == (expected.status != "interrupted")
    assert SECRET.encode() not in (await stream.read_all()).data


@on_http_routes
@pytest.mark.parametrize("ending", ENDINGS)
async def test_stream_and_list_agree_on_the_end_of_a_job(route: str, ending: str) -> None:
    async with new_job(route) as stream:
        await assert_all_readers_report(stream, *ENDINGS[ending], duration_s=5)


@on_http_routes
@pytest.mark.parametrize("attempts", [0, 1])
async def test_job_fails_if_its_stream_lease_expires(route: str, attempts: int) -> None:
    async with new_stream(route) as stream:
        await stream.create(lease=WriterLease(6))
        end = kill_attempt if attempts else Stream.head
        await assert_all_readers_report(stream, end, JobInfo("failed", attempts, "no worker"))


@on_every_route
async def test_status_and_user_metadata_are_independent(route: str) -> None:
    async with new_job(route) as stream:
        version = (await stream.head()).metadata_version
        async with stream.attempt():
            await stream.replace_metadata({"title": "build"}, if_match=version)
            assert (await stream.head()).job == JobInfo("running", 1)
        head = await stream.head()
        assert (head.job.status, head.metadata) == ("completed", {"title": "build"})


@on_every_route
async def test_deletion_ends_viewers_and_leaves_no_status(route: str) -> None:
    async with new_job(route) as stream:
        await kill_attempt(stream)
        updates = stream.follow_log()
        await anext(updates)
        await stream.delete()
        with pytest.raises(StreamNotFoundError):
            await anext(updates)
        await stream.create()
        assert (await stream.head()).job == JobInfo()


@on_every_route
@pytest.mark.parametrize("is_rerun_started", [False, True])
@pytest.mark.parametrize("ending", ["write", "complete", "raise", "wait"])
async def test_attempt_of_a_deleted_job_leaves_a_recreated_job_alone(
    route: str, ending: str, *, is_rerun_started: bool
) -> None:
    async with new_job(route) as stream, contextlib.AsyncExitStack() as rerun:
        is_recreated = asyncio.Event()
        transport = BlindTransport(stream, partial(asyncio.sleep, 0), loses_responses=False)

        async def work() -> None:
            async with make_client(transport).stream(stream.path).attempt(lease_s=30, retry_on=()) as attempt:
                await is_recreated.wait()
                if ending == "raise":
                    raise ValueError
                if ending == "write":
                    await attempt.write("old")
                if ending != "complete":
                    await attempt.run(asyncio.sleep(60))

        old = asyncio.create_task(work())
        await asyncio.sleep(1)
        await stream.delete()
        await stream.create()
        if is_rerun_started:
            await rerun.enter_async_context(stream.attempt())
        before = await stream.head()
        is_recreated.set()
        with pytest.raises(JobEndedError, match="deleted"):
            await old
        assert await stream.head() == before
