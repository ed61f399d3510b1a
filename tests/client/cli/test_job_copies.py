"""The status of a job after ``migrate``, and after ``export`` and ``import``."""

import asyncio
import contextlib
import json
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import Client, JobInfo, Stream, WriterLease
from durable_streams_client.cli import main
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.integration

JSON = "application/json"
METADATA = {"branch": "main"}


@pytest.fixture(scope="module")
def source() -> Iterator[Server]:
    with running_server("--in-memory") as server:
        yield server


@pytest.fixture(scope="module")
def target() -> Iterator[Server]:
    with running_server("--in-memory") as server:
        yield server


async def run(*arguments: str) -> None:
    assert await asyncio.to_thread(main.main, list(arguments), {}) == 0


async def migrate(source: Server, address: str, path: str) -> None:
    await run("migrate", source.stream(""), path, "--target", address)


async def complete(job: Stream) -> None:
    async with job.attempt() as attempt:
        await attempt.write(b"\xff ok\n" * 30_000)
        await attempt.extend([1, {"$attempt": 9, "status": "failed"}])


async def fail(job: Stream) -> None:
    with contextlib.suppress(subprocess.CalledProcessError):
        async with job.attempt(retry_on=()) as attempt:
            await attempt.write("error\n")
            raise subprocess.CalledProcessError(3, "make")


async def interrupt(job: Stream) -> None:
    with contextlib.suppress(OSError):
        async with job.attempt() as attempt:
            await attempt.write("old\n" * 30_000)
            raise OSError


async def retry(job: Stream) -> None:
    await interrupt(job)
    await complete(job)


async def cancel(job: Stream) -> None:
    await interrupt(job)
    await job.close()


async def wait_until_closed(job: Stream) -> None:
    async for _ in job.follow_job():
        pass


async def lose_worker(job: Stream) -> None:
    lease = WriterLease(1, {"$attempt": 1, "status": "failed", "reason": "worker lost"})
    producer = job.producer("$attempt", epoch=1, lease=lease)
    await (await producer.append({"$attempt": 1, "status": "running"}))
    producer.abort()
    await wait_until_closed(job)


async def lose_stream_lease(job: Stream) -> None:
    await job.delete()
    await job.create(metadata=METADATA, lease=WriterLease(3))
    await interrupt(job)
    await wait_until_closed(job)


async def trim(job: Stream) -> None:
    async with job.attempt() as attempt:
        async for state in job.follow_job():
            await job.trim(before=state.offset)
            break
        await attempt.write("retained\n")


async def observe(client: Client, path: str) -> dict[str, Any]:
    """Return what each kind of reader reports about a job."""
    job = client.stream(path)
    head = await job.head()
    async for update in job.follow_log(lines=2):
        seen = {"head": head.job, "metadata": head.metadata, "lines": (update.status, update.reason, update.data)}
        break
    seen["listed"] = [stream.job async for stream in client.list(path)]
    if head.closed:
        state = [state async for state in job.follow_job()][-1]
        seen["state"] = (state.status, state.attempt, state.reason, state.messages)
        seen["log"] = b"".join([update.data async for update in job.follow_log(lines=None)])
    return seen


@pytest.mark.parametrize("command", ["migrate", "import"])
@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (complete, JobInfo("completed", 1)),
        (fail, JobInfo("failed", 1, "exit status 3")),
        (interrupt, JobInfo("interrupted", 1, "OSError")),
        (retry, JobInfo("completed", 2)),
        (cancel, JobInfo("cancelled", 1, "stream closed")),
        (lose_worker, JobInfo("failed", 1, "worker lost")),
        (lose_stream_lease, JobInfo("failed", 1, "no worker")),
        (trim, JobInfo("completed", 1)),
    ],
)
async def test_copy_agrees_with_the_source(
    source: Server,
    target: Server,
    tmp_path: Path,
    command: str,
    write: Callable[[Stream], Awaitable[None]],
    expected: JobInfo,
) -> None:
    path = uuid4().hex
    async with Client(source.url) as old, Client(target.url) as new:
        job = old.stream(path, content_type=JSON)
        await job.create(metadata=METADATA)
        await write(job)
        if command == "migrate":
            await migrate(source, f"{LOOPBACK}:{target.ports['grpc']}", path)
            if write is not trim:
                await migrate(source, target.url, path)
        else:
            file = str(tmp_path / "job.jsonl")
            close = ["--close"] if (await job.head()).closed else []
            await run("export", path, "-f", file, "--target", source.url)
            await run(
                "import", path, file, "--json", "--metadata", json.dumps(METADATA), *close, "--target", target.url
            )
        copy = await observe(new, path)
        assert copy["head"] == expected
        assert copy == await observe(old, path)


async def test_migrate_follows_an_open_job_whose_next_attempt_runs_on_the_target(
    source: Server, target: Server
) -> None:
    path = uuid4().hex
    async with Client(source.url) as old, Client(target.url) as new:
        job = old.stream(path, content_type=JSON)
        await job.create()
        await interrupt(job)
        with contextlib.suppress(OSError):
            async with job.attempt():
                await migrate(source, target.url, path)
                assert (await new.stream(path).head()).job == JobInfo("running", 2)
                raise OSError
        await migrate(source, target.url, path)
        assert await observe(new, path) == await observe(old, path)
        async with new.stream(path).attempt() as attempt:
            assert attempt.number > 2
        assert (await new.stream(path).head()).job == JobInfo("completed", attempt.number)


async def test_migrate_accepts_a_closed_copy_without_the_marker_of_an_expired_stream_lease(
    source: Server, target: Server
) -> None:
    path = uuid4().hex
    async with Client(source.url) as old, Client(target.url) as new:
        job = old.stream(path, content_type=JSON)
        await job.create()
        await lose_stream_lease(job)
        messages = (await job.read_all()).json()
        copy = new.stream(path, content_type=JSON)
        await copy.create()
        await copy.append(json.dumps(messages, separators=(",", ":")).encode(), close=True)
        await migrate(source, target.url, path)
        assert (await copy.read_all()).json() == messages
