"""The backoffs for which a worker with ``idle_s`` waits, with a real node in virtual time."""

import pytest

from durable_streams_client import DataLossError, RetryPolicy, UnavailableError
from durable_streams_client.subscriptions.attempts import UNREADABLE_BACKOFF_S
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import NOW
from tests.client.subscriptions.harness import running_pool

pytestmark = pytest.mark.loop("virtual", timeout_s=1_000)


async def test_waits_for_the_retry_of_a_failed_message():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 0)
        attempts = []
        async with pool.client.worker("wakes", retry=RetryPolicy(delay_s=100), idle_s=1) as worker:
            async for work in worker:
                attempts.append(work.attempt)
                if work.attempt == 1:
                    worker.fail(ValueError("try again"))
        assert attempts == [1, 2]


@pytest.mark.parametrize("error", [DataLossError, UnavailableError])
@pytest.mark.parametrize("is_iterated", [False, True], ids=["run", "iterate"])
async def test_stops_despite_an_unreadable_stream(monkeypatch, error, is_iterated):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 0, 0)
        transport = pool.client.session.transport
        read = transport.read

        async def read_without_bucket(path, offset, *arguments):
            if path == "a/0" and offset != NOW:
                raise error("cannot read old data")
            return await read(path, offset, *arguments)

        monkeypatch.setattr(transport, "read", read_without_bucket)
        started_s = loop_time()
        items = []
        async with pool.client.worker("wakes", idle_s=1) as worker:
            if is_iterated:
                items = [work async for work in worker]
            else:
                await worker.run(items.append)
        assert loop_time() - started_s < UNREADABLE_BACKOFF_S
        assert [work.path for work in items] == ["a/1"]
        (unread,) = (stream for stream in (await pool.read("a")).streams if stream.path == "a/0")
        assert unread.checkpoint.error == f"{error.__name__}: cannot read the next message"
        assert unread.checkpoint.failures == 0
