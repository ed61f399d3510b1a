"""Submitting, cancelling and expiring the jobs of a queue, with a real node in virtual time."""

import asyncio

import pytest

from durable_streams_client import InvalidJsonError, JobInfo, OutcomeUnknownError, StreamExistsError
from tests.client.jobs.harness import running_queue

pytestmark = pytest.mark.loop("virtual", timeout_s=100_000)

EVERYTHING = {"log", "request", "letter"}


def lose_first_responses(client, *methods):
    """Let the first request of each kind and path take effect, and then fail with an unknown outcome."""
    transport = client.session.transport
    seen = set()

    def wrap(method, send):
        async def lose(request, *args, **kwargs):
            key = method, getattr(request, "path", request)
            is_first = key not in seen
            seen.add(key)
            result = await send(request, *args, **kwargs)
            if is_first:
                raise OutcomeUnknownError("the leader has died")
            return result

        return lose

    for method in methods:
        setattr(transport, method, wrap(method, getattr(transport, method)))
    return seen


async def test_repeated_submission_reports_the_job_and_runs_nothing():
    async with running_queue() as jobs:
        results = [await jobs.queue.submit("t", "a", payload) for payload in ({"x": 1, "y": 2}, {"y": 2, "x": 1})]
        seen = []
        jobs.add_worker(lambda payload, _attempt: seen.append(payload))
        await asyncio.sleep(5)
        results.append(await jobs.queue.submit("t", "a", {"x": 1, "y": 2}))
        await asyncio.sleep(5)
        assert [(each.existed, each.status) for each in results] == [
            (False, "pending"),
            (True, "pending"),
            (True, "completed"),
        ]
        assert results[0].log.path == "q/logs/t/a"
        assert seen == [{"x": 1, "y": 2}]
        assert await jobs.list_streams("a") == {"log"}


@pytest.mark.parametrize("payload", [None, [], [1, 2], "", {"$attempt": 1}])
async def test_handler_receives_any_json_value(payload):
    async with running_queue() as jobs:
        seen = []
        jobs.add_worker(lambda value, _attempt: seen.append(value))
        await jobs.queue.submit("t", "a", payload)
        await asyncio.sleep(5)
        assert seen == [payload]


@pytest.mark.parametrize("has_ended", [False, True])
async def test_another_payload_is_refused(has_ended):
    async with running_queue() as jobs:
        await jobs.submit("a", 0)
        if has_ended:
            jobs.add_worker()
            await asyncio.sleep(5)
        with pytest.raises(StreamExistsError, match="another payload"):
            await jobs.submit("a", 1)


async def test_one_of_several_concurrent_payloads_wins():
    async with running_queue() as jobs:
        results = await asyncio.gather(*(jobs.queue.submit("t", "a", n) for n in range(5)), return_exceptions=True)
        (winner,) = [n for n, result in enumerate(results) if not isinstance(result, StreamExistsError)]
        assert (await jobs.client.stream("q/requests/t/a").read()).json() == [winner]


async def test_new_job_cannot_inherit_the_request_of_a_deleted_log():
    async with running_queue() as jobs:
        await (await jobs.submit("a", 0)).log.delete()
        with pytest.raises(StreamExistsError, match="was deleted"):
            await jobs.submit("a", 0)
        assert await jobs.queue.cancel("t", "a") is None
        assert not (await jobs.submit("a", 1)).existed


async def test_unknown_outcomes_are_retried():
    async with running_queue(retention_s=60) as jobs:
        lost = lose_first_responses(jobs.client, "create", "begin_append", "delete", "set_lifetime")
        assert not (await jobs.submit("a", 0)).existed
        assert await jobs.list_streams("a") == {"log", "request"}
        assert await jobs.queue.cancel("t", "a") == JobInfo("cancelled", 0, "stream closed")
        assert await jobs.list_streams("a") == {"log"}
        assert {method for method, _ in lost} == {"create", "begin_append", "delete", "set_lifetime"}


@pytest.mark.parametrize(
    "name", ["", ".", "..", "-", "a/b", "../b", "*", "%2a", "a\n", "hex~2f", "a.dead-letters", "\ud800", "x" * 201]
)
async def test_name_cannot_reach_another_path(name):
    async with running_queue() as jobs:
        for tenant, job_id in [(name, "a"), ("t", name)]:
            for call in (jobs.queue.cancel, jobs.queue.keep, lambda *names: jobs.queue.submit(*names, 0)):
                with pytest.raises(ValueError, match="invalid"):
                    await call(tenant, job_id)


@pytest.mark.parametrize("is_pending", [False, True])
async def test_refused_payload_does_not_occupy_the_id(is_pending):
    deep = []
    for _ in range(300):
        deep = [deep]
    async with running_queue() as jobs:
        if is_pending:
            await jobs.queue.log("t", "a").create()
        with pytest.raises(InvalidJsonError):
            await jobs.queue.submit("t", "a", deep)
        assert await jobs.list_streams("a") == ({"log"} if is_pending else set())
        assert not (await jobs.submit("a")).existed


async def test_pending_log_runs_once_it_is_submitted_unless_it_was_cancelled():
    async with running_queue() as jobs:
        jobs.add_worker()
        for job_id in ("approved", "rejected"):
            await jobs.queue.log("t", job_id).create(metadata={"title": job_id})
        await jobs.queue.cancel("t", "rejected")
        results = [await jobs.submit(job_id) for job_id in ("approved", "rejected")]
        await asyncio.sleep(5)
        assert [(each.existed, each.status) for each in results] == [(False, "pending"), (True, "cancelled")]
        assert jobs.calls == {"approved": 1}
        assert (await results[0].log.head()).metadata["title"] == "approved"


async def test_submission_creates_a_subscription_that_was_lost():
    async with running_queue() as jobs:
        await jobs.submit("a")
        await jobs.client.subscription("q").delete()
        await jobs.submit("b")
        jobs.add_worker()
        await asyncio.sleep(5)
        assert await jobs.read_status("b") == "completed"


async def test_retention_expires_every_stream_unless_the_job_is_kept():
    async with running_queue(retention_s=100) as jobs:
        jobs.add_worker(max_attempts=1)
        await jobs.queue.log("t", "rejected").create()
        await jobs.queue.cancel("t", "rejected")
        for job_id, step in [("good", 0), ("bad", "fail"), ("late", "fail"), ("long", 150), ("closed", 900)]:
            await jobs.submit(job_id, step)
        await jobs.queue.log("t", "early").create()
        await jobs.queue.keep("t", "early")
        await jobs.submit("early", "fail")
        await asyncio.sleep(10)
        await jobs.queue.log("t", "closed").close()
        await jobs.queue.keep("t", "late")
        await asyncio.sleep(80)
        await jobs.queue.cancel("t", "bad")  # This must not extend the time.
        assert await jobs.list_streams("bad") == EVERYTHING
        await asyncio.sleep(80)
        remaining = {job_id: await jobs.list_streams(job_id) for job_id in [*jobs.calls, "rejected"]}
        assert {job_id: streams for job_id, streams in remaining.items() if streams} == {
            "early": EVERYTHING,
            "late": EVERYTHING,
            "long": {"log"},
        }


async def test_keep_wins_while_a_worker_sets_the_expiry():
    async with running_queue(retention_s=100) as jobs:
        kept = []

        async def keep_first(send, request, *args):
            if not kept:
                kept.append(await jobs.queue.keep("t", "a"))
            return await send(request, *args)

        jobs.add_worker(max_attempts=1).intercept("set_lifetime", keep_first)
        await jobs.submit("a", "fail")
        await asyncio.sleep(200)
        assert kept
        assert await jobs.list_streams("a") == EVERYTHING


async def test_payload_of_another_client_is_compared_after_its_end():
    async with running_queue() as jobs:
        jobs.add_worker()
        await asyncio.sleep(1)
        await jobs.queue.log("t", "a").create()
        await jobs.client.stream("q/requests/t/a").create(content_type="application/json", body=[0], closed=True)
        await asyncio.sleep(5)
        submission = await jobs.submit("a", 0)
        assert (submission.existed, submission.status) == (True, "completed")
        with pytest.raises(StreamExistsError, match="another payload"):
            await jobs.submit("a", 1)
