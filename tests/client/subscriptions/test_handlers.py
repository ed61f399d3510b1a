"""Handlers that are late, hang, are cancelled or are of the wrong kind, with a real node in virtual time."""

import asyncio
import contextlib
import subprocess
import sys
from functools import partial

import pytest

from durable_streams_client import Client, RetryPolicy
from durable_streams_client.subscriptions.handlers import MIN_LATE_WAIT_S, MIN_STOP_WAIT_S
from durable_streams_client.transport.clock import loop_time
from tests.client.subscriptions.harness import intercept_exchanges, running_pool

pytestmark = pytest.mark.loop("virtual", timeout_s=10_000)


async def serve(pool, handler, **retry):
    async with pool.client.worker("wakes", retry=RetryPolicy(**retry), idle_s=0) as worker:
        await worker.run(handler)


async def sleep_despite_cancellation(duration_s):
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(duration_s)
        return
    await asyncio.sleep(duration_s)


@pytest.mark.parametrize("is_iterated", [False, True], ids=["run", "iterate"])
async def test_late_success_counts_and_precedes_the_next_message(is_iterated):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", b"[50, 0]")
        seen = []

        async def handle(work):
            await sleep_despite_cancellation(work.json()[0])
            seen.append((work.index, work.attempt))

        if is_iterated:
            async with pool.client.worker("wakes", retry=RetryPolicy(timeout_s=1), idle_s=0) as worker:
                async for work in worker:
                    await handle(work)
        else:
            await serve(pool, handle, timeout_s=1)
        assert seen == [(0, 1), (1, 1)]


async def test_retry_after_timeout_waits_for_the_cleanup_of_the_handler():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        events = []

        async def handle(work):
            events.append(f"start {work.attempt}")
            try:
                await asyncio.sleep(5)
            finally:
                await asyncio.sleep(30)
                events.append(f"end {work.attempt}")

        await serve(pool, handle, timeout_s=1, max_attempts=2)
        assert events == ["start 1", "end 1", "start 2", "end 2"]
        (letter,) = (await pool.client.stream("a/0.dead-letters/a").read()).json()
        assert letter["error"] == "TimeoutError"


@pytest.mark.parametrize(("timeout_s", "late_wait_s"), [(1, MIN_LATE_WAIT_S), (80, 80)])
async def test_hung_handler_fails_and_frees_its_slot(timeout_s, late_wait_s):
    retry = RetryPolicy(timeout_s=timeout_s, delay_s=600)
    async with running_pool() as pool, pool.client.worker("wakes", retry=retry) as worker:
        await pool.subscribe("a")
        await pool.submit("a", 5000, 0)
        starts_s = asyncio.Queue()

        async def handle(work):
            starts_s.put_nowait(loop_time())
            await sleep_despite_cancellation(work.json()[0])

        running = asyncio.create_task(worker.run(handle, concurrency=1))
        first_s = await starts_s.get()
        assert await starts_s.get() - first_s == pytest.approx(timeout_s + late_wait_s, abs=0.2)
        assert "the handler had not ended" in (await pool.read("a")).last_error.message
        await worker.drain(1)
        await running


async def test_drain_does_not_wait_long_for_a_handler_after_its_timeout():
    async with running_pool() as pool, pool.client.worker("wakes", retry=RetryPolicy(timeout_s=1)) as worker:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        running = asyncio.create_task(worker.run(lambda _: sleep_despite_cancellation(5000)))
        await asyncio.sleep(5)
        await asyncio.wait_for(worker.drain(0), MIN_STOP_WAIT_S + 1)
        await running
        assert (await pool.read("a")).holder is None


async def await_cancelled_task():
    task = asyncio.create_task(asyncio.sleep(1))
    task.cancel()
    await task


async def cancel_own_task():
    asyncio.current_task().cancel()
    await asyncio.sleep(1)


@pytest.mark.parametrize("cancel", [await_cancelled_task, cancel_own_task])
async def test_cancellation_inside_a_handler_fails_only_its_message(cancel):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", b"[0, 1]", 2)
        done = []

        async def handle(work):
            await (cancel() if work.json() == [0] else asyncio.sleep(0.5))
            done.extend(work.json())

        await serve(pool, handle, max_attempts=2)
        assert done == [2, 1]
        (letter,) = (await pool.client.stream("a/0.dead-letters/a").read()).json()
        assert (letter["attempts"], letter["error"]) == (2, "CancelledError")


async def test_plain_function_processes_each_message_once():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", b"[1, 2]")
        seen = []
        await serve(pool, seen.append)
        assert [(work.json(), work.attempt) for work in seen] == [([1], 1), ([2], 1)]


def generate(work):
    yield work


async def generate_asynchronously(work):
    yield work


@pytest.mark.parametrize("handler", [generate, partial(generate_asynchronously), lambda: None, lambda _a, _b: None, 1])
async def test_refuses_handler_of_the_wrong_kind_before_any_exchange(handler):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        requests = intercept_exchanges(pool.client)
        with pytest.raises(TypeError, match="the handler"):
            await serve(pool, handler)
        assert not requests


async def test_handler_that_returns_a_generator_stops_the_worker_without_an_attempt():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        with pytest.raises(TypeError, match="must not be a generator"):
            await serve(pool, lambda work: (message for message in work.json()))
        info = await pool.read("a")
        assert (info.holder, info.pending, await pool.list_failures("a")) == (None, True, [0])


EXITING_WORKER = """
import asyncio, builtins, sys
from durable_streams_client import Client

async def handle(work):
    if work.json() == ["exit"]:
        await asyncio.sleep(0.1)
        raise getattr(builtins, sys.argv[3])
    await asyncio.Event().wait()

async def main():
    async with Client(sys.argv[1]) as client, client.subscription(sys.argv[2]).worker() as worker:
        await worker.run(handle)

try:
    asyncio.run(main())
except (KeyboardInterrupt, SystemExit) as error:
    print(type(error).__name__)
"""


@pytest.mark.integration
@pytest.mark.loop("asyncio", timeout_s=60)
@pytest.mark.parametrize("exception", ["KeyboardInterrupt", "SystemExit"])
async def test_exit_from_a_handler_leaves_no_lease_and_counts_no_attempt(target, exception):
    async with Client(target) as client:
        subscription = client.subscription(f"{exception}-{target.startswith('http')}")
        await subscription.create(f"{subscription.id}/*", lease_s=600)
        for body in ("wait", "exit"):
            await client.stream(f"{subscription.id}/{body}").create(content_type="application/json", body=body)
        command = [sys.executable, "-c", EXITING_WORKER, target, subscription.id, exception]
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=50)
        assert (result.stdout, result.stderr) == (f"{exception}\n", "")
        async with subscription.worker() as worker:
            assert [(await anext(worker)).attempt for _ in range(2)] == [1, 1]


async def test_exception_without_a_text_fails_only_its_message():
    class UnprintableError(Exception):
        def __str__(self):
            raise AttributeError

    def handle(_work):
        raise UnprintableError

    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        await serve(pool, handle, max_attempts=1)
        (letter,) = (await pool.client.stream("a/0.dead-letters/a").read()).json()
        assert letter["error"] == "UnprintableError"


async def test_coroutine_that_an_async_handler_returns_is_awaited():
    seen = []

    async def handle(work):
        seen.append(work.path)

    async def wrap(work):
        return handle(work)

    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        await serve(pool, wrap)
        assert seen == ["a/0"]
