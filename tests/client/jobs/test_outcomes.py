"""The outcomes of a queue's jobs, with a real node in virtual time."""

import asyncio

import pytest

from durable_streams_client import JobEndedError, JobInfo, StreamClosedError
from tests.client.jobs.harness import running_queue

pytestmark = pytest.mark.loop("virtual", timeout_s=100_000)

EVERYTHING = {"log", "request", "letter"}
LEASE_S = 30


async def test_job_has_no_time_limit_by_default():
    async with running_queue() as jobs:
        jobs.add_worker()
        await jobs.submit("a", 1000)
        await asyncio.sleep(1010)
        assert await jobs.read_job("a") == JobInfo("completed", 1)


@pytest.mark.parametrize(("step", "reason"), [("fail", "KeyError"), (50, "TimeoutError")])
async def test_last_failure_fails_the_job_and_keeps_its_output(step, reason):
    async with running_queue() as jobs:
        jobs.add_worker(max_attempts=2, timeout_s=5)
        submission = await jobs.submit("a", step, step)
        await asyncio.sleep(20)
        updates = [update async for update in submission.log.follow_log()]
        assert "".join(update.text for update in updates) == "call 2"
        assert await jobs.read_job("a") == JobInfo("failed", 2, reason)
        assert await jobs.list_streams("a") == EVERYTHING
        (stream,) = (await jobs.client.subscription("q").read()).streams
        assert stream.checkpoint.dead_letters == 1


async def test_failed_job_is_submitted_again_but_not_replayed():
    async with running_queue() as jobs:
        jobs.add_worker(max_attempts=1)
        await jobs.submit("a", "fail")
        await jobs.submit("good")
        await asyncio.sleep(5)
        with pytest.raises(StreamClosedError, match="resubmit"):
            await jobs.client.subscription("q").replay("q/requests/t/a")
        for job_id, new_id in [("good", "b"), ("a", "a")]:
            with pytest.raises(ValueError, match="again"):
                await jobs.queue.resubmit("t", job_id, new_id)
        await jobs.queue.resubmit("t", "a", "b")
        await asyncio.sleep(5)
        assert await jobs.read_job("b") == JobInfo("failed", 1, "KeyError")


async def test_cancellation_stops_the_handler():
    async with running_queue() as jobs:
        jobs.add_worker()
        await jobs.submit("a", 1000)
        await asyncio.sleep(5)
        assert jobs.running == {"a"}
        for _ in range(2):
            assert await jobs.queue.cancel("t", "a") == JobInfo("cancelled", 1, "stream closed")
        await asyncio.sleep(5)
        assert (jobs.running, jobs.calls) == (set(), {"a": 1})
        assert await jobs.list_streams("a") == {"log"}


async def test_cancellation_ends_a_skipped_job():
    async with running_queue() as jobs:
        jobs.add_worker(retry_delay_s=100)
        await jobs.submit("a", "fail")
        await asyncio.sleep(5)
        await jobs.client.subscription("q").skip("q/requests/t/a")
        await asyncio.sleep(200)
        assert await jobs.read_status("a") == "interrupted"
        await jobs.queue.cancel("t", "a")
        assert await jobs.list_streams("a") == {"log"}


async def test_drain_finishes_short_jobs_and_interrupts_a_last_attempt():
    async with running_queue() as jobs:
        worker = jobs.add_worker(max_attempts=2)
        await jobs.submit("short", 10)
        await jobs.submit("long", "fail", 1000)
        await asyncio.sleep(5)
        await worker.queue.drain(10)
        await worker.task
        assert [await jobs.read_status(job_id) for job_id in ("short", "long")] == ["completed", "interrupted"]
        jobs.add_worker(max_attempts=2)
        await asyncio.sleep(5)
        assert await jobs.read_status("long") == "completed"
        assert jobs.calls == {"short": 1, "long": 3}


async def test_drain_before_the_start_runs_nothing():
    async with running_queue() as jobs:
        await jobs.submit("a")
        worker = jobs.add_worker()
        await worker.queue.drain(10)
        await worker.task
        assert not jobs.calls


async def test_crash_during_a_last_attempt_does_not_fail_the_job():
    async with running_queue() as jobs:
        worker = jobs.add_worker(max_attempts=2)
        await jobs.submit("a", "fail", 1000)
        await asyncio.sleep(5)
        worker.kill()
        await asyncio.sleep(2 * LEASE_S)
        assert await jobs.read_job("a") == JobInfo("interrupted", 2, "worker lost")
        jobs.add_worker(max_attempts=2)
        await asyncio.sleep(5)
        assert await jobs.read_status("a") == "completed"


async def kill_workers_during_job(jobs, count):
    for _ in range(count):
        worker = jobs.add_worker(max_attempts=1)
        await asyncio.sleep(5)
        worker.kill()
        await asyncio.sleep(2 * LEASE_S)


async def test_dead_letter_for_crashes_fails_the_job_without_a_handler():
    async with running_queue() as jobs:
        await jobs.submit("a", *[1000] * 4)
        await kill_workers_during_job(jobs, 3)
        jobs.add_worker(max_attempts=1)
        await asyncio.sleep(5)
        assert await jobs.read_job("a") == JobInfo("failed", 3, "worker lost")
        assert (await jobs.list_streams("a"), jobs.calls) == (EVERYTHING, {"a": 3})


async def test_job_that_has_ended_otherwise_gets_no_dead_letter():
    async with running_queue() as jobs:
        await jobs.submit("a", *[1000] * 4)
        await kill_workers_during_job(jobs, 3)
        await jobs.queue.log("t", "a").close()
        created = []
        jobs.add_worker(max_attempts=1).intercept("create", lambda send, *args: created.append(args) or send(*args))
        await asyncio.sleep(5)
        assert (await jobs.list_streams("a"), created) == ({"log"}, [])


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("begin_append", "q/requests/t/a.dead-letters/q", "interrupted"),
        ("begin_append", "q/logs/t/a", "failed"),
        ("set_lifetime", "q/requests/t/a", "failed"),
    ],
)
async def test_next_worker_completes_the_failure_after_a_crash(method, path, status):
    async with running_queue(retention_s=1000) as jobs:
        worker = jobs.add_worker(max_attempts=1)

        async def die_afterwards(send, request, *args):
            result = await send(request, *args)
            if request.path == path and (path != "q/logs/t/a" or request.close):
                worker.kill()
                await asyncio.Future()
            return result

        worker.intercept(method, lambda *args: asyncio.ensure_future(die_afterwards(*args)))
        await jobs.submit("a", "fail")
        await asyncio.sleep(5)
        assert (await jobs.read_status("a"), await jobs.is_acknowledged()) == (status, False)
        jobs.add_worker(max_attempts=1)
        await asyncio.sleep(2 * LEASE_S)
        assert (await jobs.read_status("a"), await jobs.is_acknowledged()) == ("failed", True)
        assert len((await jobs.client.stream("q/requests/t/a.dead-letters/q").read()).json()) == 1
        assert jobs.calls == {"a": 1}
        await asyncio.sleep(1000)
        assert not await jobs.list_streams("a")


async def test_fenced_attempt_removes_nothing_and_counts_no_failure():
    async with running_queue() as jobs:
        jobs.add_worker(max_attempts=1)
        submission = await jobs.submit("a", 1000, 10)
        await asyncio.sleep(5)
        with pytest.raises(JobEndedError):
            async with submission.log.attempt() as stale:
                await stale.run(asyncio.sleep(5))
        assert await jobs.list_streams("a") == {"log", "request"}
        await asyncio.sleep(15)
        assert (await jobs.read_status("a"), jobs.calls) == ("completed", {"a": 2})


async def test_end_of_another_job_counts_as_a_failure():
    def handle(_payload, _attempt):
        raise JobEndedError("another job has ended")

    async with running_queue() as jobs:
        jobs.add_worker(handle, max_attempts=2)
        await jobs.submit("a")
        await asyncio.sleep(10)
        assert await jobs.read_job("a") == JobInfo("failed", 2, "JobEndedError")


async def test_handler_of_the_wrong_kind_is_refused():
    def generate(_payload, _attempt):
        yield

    async with running_queue() as jobs:
        for handler in (generate, lambda _payload: None):
            with pytest.raises(TypeError):
                await jobs.queue.run(handler)
