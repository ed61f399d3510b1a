"""The drain and the stop of a worker, with a real node in virtual time."""

import asyncio
import contextlib

import pytest

from durable_streams_client import ClientClosedError, UnavailableError
from durable_streams_client.subscriptions.worker_claim import MAX_GRANT_WAIT_S
from durable_streams_client.transport.clock import loop_time
from tests.client.subscriptions.harness import intercept_exchanges, running_pool, time_out

pytestmark = pytest.mark.loop("virtual", timeout_s=10_000)


@pytest.mark.parametrize("shared", [False, True])
async def test_drain_finishes_short_runs_and_puts_the_interrupted_one_first(shared):
    async with running_pool() as pool:
        await pool.subscribe("a", shared=shared)
        await pool.submit("a", b"[5, 1]", 500, 1, 1)
        pool.add_worker(2)
        await pool.wait_until(lambda: len(pool.running) == 2)
        started_s = loop_time()
        await pool.workers[0].drain(20)
        assert loop_time() - started_s == pytest.approx(20, abs=0.1)
        assert (len(pool.starts), pool.ended, pool.running) == (2, {"a/0"}, {})
        assert (await pool.read("a")).holder is None
        await pool.tasks[0]
        pool.add_worker(1)
        await pool.wait_until(lambda: pool.running)
        assert (pool.starts[-1].path, pool.starts[-1].attempt) == ("a/1", 1)


@pytest.mark.parametrize("durations_s", [(), (5,)])
async def test_drain_returns_when_nothing_runs(durations_s):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", *durations_s)
        pool.add_worker(2)
        await asyncio.sleep(1)
        await asyncio.wait_for(pool.workers[0].drain(600), 5)
        await pool.tasks[0]
        assert not (await pool.read("a")).pending


@pytest.mark.parametrize("timeout_s", [0, 60])
async def test_drain_ends_an_iteration_after_its_item(timeout_s):
    async with running_pool() as pool, asyncio.TaskGroup() as tasks:
        await pool.subscribe("a")
        await pool.submit("a", b"[1, 2]")
        seen = []
        async with pool.client.worker("wakes") as worker:
            async for work in worker:
                tasks.create_task(worker.drain(timeout_s))
                await asyncio.sleep(5)
                seen += work.json()
        info = await pool.read("a")
        assert (seen, info.holder, info.streams[0].checkpoint.processed) == ([1], None, 1)


async def test_drain_before_the_start_is_remembered():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        worker = pool.client.worker("wakes")
        await worker.drain(0)
        async with worker:
            assert [work async for work in worker] == []


async def run(worker, seen):
    async def handle(work):
        await asyncio.sleep(0.02)
        seen.append((work.path, work.index, work.attempt))

    async with worker:
        await worker.run(handle, concurrency=2)


async def iterate(worker, seen):
    async with worker:
        async for work in worker:
            await asyncio.sleep(0.02)
            seen.append((work.path, work.index, work.attempt))


def list_worker_tasks():
    tasks = {task: task.get_coro().cr_code.co_filename for task in asyncio.all_tasks()}
    return [task for task, path in tasks.items() if "durable_streams_client/subscriptions" in path]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("serve", [run, iterate])
@pytest.mark.parametrize("cancels_all", [False, True], ids=["main task", "all tasks"])
async def test_stop_at_any_moment_leaves_no_lease_and_counts_no_attempt(shared, serve, cancels_all):
    async def send_slowly(send, *_):
        await asyncio.sleep(0.01)
        result = await asyncio.shield(send())
        await asyncio.sleep(0.01)
        return result

    async with running_pool() as pool:
        await pool.subscribe("a", shared=shared)
        intercept_exchanges(pool.client, send_slowly)
        seen = []
        for number in range(21):
            await pool.submit("a", b"[1, 2]", name=f"{number}-")
            main = asyncio.create_task(serve(pool.client.worker("wakes"), seen))
            await asyncio.sleep(number * 0.005)
            for task in [main, *list_worker_tasks()] if cancels_all else [main]:
                task.cancel()
            await asyncio.wait([main])
            assert main.cancelled()
            assert (await pool.read("a")).holder is None
            assert not list_worker_tasks()
        await serve(pool.client.worker("wakes", idle_s=0), seen)
        assert {(path, index) for path, index, _ in seen} == {(f"a/{n}-0", i) for n in range(21) for i in (0, 1)}
        assert {attempt for _, _, attempt in seen} == {1}


@pytest.mark.parametrize("cancels_all", [False, True], ids=["main task", "all tasks"])
async def test_stop_lets_the_handler_clean_up(cancels_all):
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        holders = []

        async def handle(_work):
            for task in [main, *list_worker_tasks()] if cancels_all else [main]:
                asyncio.get_running_loop().call_soon(task.cancel)
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(40)
                holders.append((await pool.read("a")).holder)

        async def serve():
            async with pool.client.worker("wakes", name="Ada") as worker:
                await worker.run(handle)

        main = asyncio.create_task(serve())
        await asyncio.wait([main])
        assert holders == ["Ada"]
        assert await pool.list_failures("a") == [0]


async def test_stop_cancels_a_handler_whose_own_timeout_has_just_expired():
    async with running_pool() as pool, pool.client.worker("wakes") as worker:
        await pool.subscribe("a")
        await pool.submit("a", 1)

        async def handle(_work):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    try:
                        await asyncio.Event().wait()
                    finally:
                        await asyncio.sleep(5)
            await asyncio.Event().wait()

        running = asyncio.create_task(worker.run(handle))
        await asyncio.sleep(3)
        running.cancel()
        await asyncio.wait([running], timeout=1)
        assert running.cancelled()


@pytest.mark.parametrize("lease_s", [5, 600])
async def test_stop_reports_acknowledgement_that_fails(lease_s):
    async with running_pool() as pool, pool.client.worker("wakes") as worker:
        await pool.subscribe("a", lease_s=lease_s)
        await pool.submit("a", 1)
        await anext(worker)
        intercept_exchanges(pool.client, time_out)
        with pytest.raises(UnavailableError):
            await worker.aclose()


async def test_outage_barely_delays_the_stop_of_a_worker_that_holds_nothing():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 1)
        pool.add_worker(1)
        intercept_exchanges(pool.clients[0], time_out)
        await asyncio.sleep(1)
        pool.tasks[0].cancel()
        await asyncio.wait(pool.tasks, timeout=MAX_GRANT_WAIT_S + 1)
        assert pool.tasks[0].cancelled()


async def test_closing_the_client_ends_a_busy_worker():
    async with running_pool() as pool:
        await pool.subscribe("a")
        await pool.submit("a", 500)
        pool.add_worker(1)
        await pool.wait_for_start("a/0")
        await pool.clients[0].aclose()
        pool.workers.pop()
        with pytest.raises(ClientClosedError):
            await asyncio.wait_for(pool.tasks.pop(), 30)
        assert not pool.running
