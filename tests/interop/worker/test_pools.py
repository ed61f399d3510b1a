"""The scheduling of ``Worker.run`` and ``runWorkerPool``, with real processes."""

from collections import Counter

import pytest

from tests.support.cluster_process import kill, running_cluster

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=180)]

SHORT_LEASE_S = 3


def list_runs(tenants: str, count: int) -> list[str]:
    return [f"{tenant}/{number}" for tenant in tenants for number in range(count)]


async def test_subscriptions_share_slots(open_pools):
    async with open_pools as pools:
        await pools.subscribe(*"abc")
        await pools.submit(*list_runs("abc", 3))
        await pools.add_worker(4)
        for count in (4, 4, 4, 4, 4, 4, 3, 2, 1):
            await pools.wait_until(lambda count=count: len(pools.running) == count)
            await pools.finish_next()
        assert sorted(run.path for run in pools.starts) == list_runs("abc", 3)


async def test_slow_tenant_does_not_block_free_slots(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a", "b")
        await pools.add_worker(3)
        for path in ("a/slow", "b/0", "a/later"):
            await pools.submit(path)
            await pools.wait_until(lambda path=path: path in pools.running)
        assert pools.starts[-1].others == {"a/slow", "b/0"}


async def test_messages_of_lost_worker_run_first_and_concurrently(open_pools):
    async with open_pools as pools:
        await pools.subscribe("a", lease_s=SHORT_LEASE_S)
        await pools.submit("a/x", "a/y")
        worker = await pools.add_worker(2)
        await pools.wait_until(lambda: len(pools.running) == 2)
        await pools.kill(worker)
        await pools.submit(*list_runs("a", 4))
        await pools.add_worker(2)
        await pools.wait_until(lambda: len(pools.running) == 2)
        assert {path: run.attempt for path, run in pools.running.items()} == {"a/x": 2, "a/y": 2}


@pytest.mark.nightly(part="interop")
@pytest.mark.parametrize(("max_attempts", "shared_crashes"), [(1, 2), (2, 2), (5, 4)])
async def test_crashing_message_is_the_only_dead_letter(open_pools, max_attempts, shared_crashes):
    async with open_pools as pools:
        await pools.subscribe("a", "b", lease_s=SHORT_LEASE_S)
        await pools.submit("a/0", "a/culprit", "b/0")
        for _ in range(shared_crashes):
            worker = await pools.add_worker(10, max_attempts)
            await pools.wait_until(lambda: len(pools.running) == 3)
            await pools.kill(worker)
        pools.starts.clear()

        worker = await pools.add_worker(10, max_attempts)
        for _ in range(3):
            await pools.wait_until(lambda: pools.running)
            if "a/culprit" in pools.running:
                await pools.kill(worker)
                worker = await pools.add_worker(10, max_attempts)
            else:
                await pools.finish_next()
        assert {run.path: run.others for run in pools.starts} == {"a/0": set(), "a/culprit": set(), "b/0": set()}

        await pools.client.stream(f"{pools.prefix}a/culprit", content_type="application/json").append(b"2")
        await pools.wait_until(lambda: pools.running)
        assert pools.running["a/culprit"].attempt == 1
        assert await pools.count_dead_letters("a") == {"a/0": 0, "a/culprit": 1}
        assert await pools.count_dead_letters("b") == {"b/0": 0}


async def test_worker_gives_up_all_backlogs_but_one(open_pools):
    async with open_pools as pools:

        def list_mixed_runs():
            """Return the runs of the workers that serve several subscriptions."""
            held = {(run.worker, run.path[0]) for run in pools.running.values()}
            counts = Counter(worker for worker, _ in held)
            return [run.path for run in pools.running.values() if counts[run.worker] > 1]

        async def replace_run(path):
            count = len(pools.starts)
            pools.finish(path)
            await pools.wait_until(lambda: len(pools.starts) > count)

        await pools.subscribe(*"abc")
        await pools.submit(*list_runs("abc", 50))
        await pools.add_worker(6)
        await pools.wait_until(lambda: len(pools.running) == 6)
        for _ in range(12):  # Without the rule, each subscription would now keep two slots.
            await replace_run(next(iter(pools.running)))
        await pools.add_worker(6)
        await pools.add_worker(6)
        await pools.wait_until(lambda: pools.ready_count == 3)  # Otherwise, the first worker could use up a backlog.
        while len(pools.running) < 18:
            assert len(pools.finished) < 100
            await pools.wait_until(lambda: list_mixed_runs() or len(pools.running) == 18)
            if mixed := list_mixed_runs():
                await replace_run(mixed[0])
        assert Counter(run.worker for run in pools.running.values()) == {0: 6, 1: 6, 2: 6}


@pytest.mark.nightly(part="interop")
@pytest.mark.parametrize("shared", [False, True], ids=["unshared", "shared"])
async def test_no_run_is_in_two_workers_on_two_shards_through_leader_kills(open_cluster_pools, shared):
    with running_cluster(shards=2) as cluster:
        async with open_cluster_pools(cluster.targets, cluster.urls) as pools:
            await pools.subscribe(*"abcd", shared=shared)
            prefixes = [pools.prefix + run for run in list_runs("abcd", 4)]
            paths = {cluster.path_on(shard, name).removeprefix(pools.prefix) for name in prefixes for shard in (0, 1)}
            for tenants in ("ab", "cd"):  # The first worker is full when the other subscriptions get work.
                await pools.submit(*(path for path in paths if path[0] in tenants))
                count = len(pools.running) + 4
                await pools.add_worker(4)
                await pools.wait_until(lambda count=count: len(pools.running) == count)
            for shard in (0, 1):
                await pools.wait_until(lambda: pools.running)
                kill(cluster.shard_pids(shard)[cluster.leader(shard)])
                await pools.finish_next()
            while pools.finished != paths:
                await pools.finish_next()
            assert {run.attempt for run in pools.starts} == {1}
