"""A node whose disk commits a limited number of bytes per second, under a load of three times as many."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from durable_streams_cluster.api.future import WriteResult
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.resources.proposal_window import MIN_WINDOW_BYTES
from durable_streams_cluster.streams.commands import Append, CloseSession, Delete, Purge, Touch
from durable_streams_cluster.streams.outcomes import Appended
from tests.support.virtual_time_node import StallingKv, World, append, content, create, start_node

pytestmark = pytest.mark.loop("virtual")

BODY = b"x" * 100_000
CAPACITY_PER_S = 20
CLIENT_TIMEOUT_S = 10
DURATION_S = 40
INTERNAL_STREAM = "__ds/subscriptions/log"


class GoneClient:
    disconnected = True


async def run_disk(world: World) -> None:
    """Complete each sync after the time that its writes take."""
    while True:
        await asyncio.sleep(0.001)  # The node starts the next sync.
        await asyncio.sleep(world.driver.replica.proposer.unapplied_bytes / len(BODY) / CAPACITY_PER_S)
        world.disk.release()
        world.disk.hold = True


async def run_writer(world: World, principal: str | None, command: Append, per_s: float, results: Counter[str]) -> None:
    loop = asyncio.get_running_loop()
    current_principal.set(principal)

    def on_result(deadline_s: float, result: WriteResult) -> None:
        if isinstance(result, Overloaded):
            results["rejected"] += 1
        elif isinstance(result, Appended) and loop.time() < deadline_s:
            results["in time"] += 1
        else:
            results["failed or late"] += 1

    while True:
        callback = partial(on_result, loop.time() + CLIENT_TIMEOUT_S)
        try:
            world.streams.submit(command).add_done_callback(callback)
        except Overloaded as error:
            callback(error)
        await asyncio.sleep(1 / per_s)


@asynccontextmanager
async def overloaded_node(principal: str | None) -> AsyncIterator[tuple[World, Counter[str]]]:
    world = await start_node()
    for path in ("s", "light", INTERNAL_STREAM):
        await world.streams.submit(create(path))
    # The disk is fast at first, so the overload begins with a large proposal window.
    await world.streams.submit(append("s", bytes(MIN_WINDOW_BYTES)))
    world.disk.hold = True
    results = Counter[str]()
    disk = asyncio.create_task(run_disk(world))
    writer = asyncio.create_task(run_writer(world, principal, append("s", BODY), 3 * CAPACITY_PER_S, results))
    try:
        yield world, results
    finally:
        writer.cancel()
        await asyncio.sleep(CLIENT_TIMEOUT_S)
        disk.cancel()


@pytest.mark.parametrize("principal", [None, "heavy"])
async def test_most_of_the_capacity_is_acknowledged_in_time(principal: str | None) -> None:
    async with overloaded_node(principal) as (_, results):
        await asyncio.sleep(DURATION_S)
        assert results["in time"] > 0.7 * DURATION_S * CAPACITY_PER_S
        assert results.keys() == {"in time", "rejected"}


@pytest.mark.parametrize(("heavy", "light"), [("heavy", "light"), (None, None)])
async def test_backlog_of_large_writes_does_not_reject_small_ones(heavy: str | None, light: str | None) -> None:
    async with overloaded_node(heavy) as (world, heavy_results):
        results = Counter[str]()
        writer = asyncio.create_task(run_writer(world, light, append("light"), 10, results))
        await asyncio.sleep(15)
        writer.cancel()
        assert heavy_results["rejected"] > 0
        assert results.keys() == {"in time"}


async def test_own_work_of_the_server_does_not_wait_in_the_backlog() -> None:
    async with overloaded_node(None) as (world, _):
        await asyncio.sleep(4)
        stream = world.driver.replica.store.committed.find("s")
        assert stream is not None
        backlog = world.driver.admission.backlog
        waiting_writes = len(backlog.writes)
        futures = [world.streams.submit(append(INTERNAL_STREAM))]
        futures += map(world.driver.group.propose, [Touch("s", stream.id), Purge(), CloseSession(1, 0)])
        assert len(backlog.writes) == waiting_writes > 0
        await asyncio.gather(*futures)


async def test_hung_sync_rejects_nothing() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    world.disk.hold = True
    futures = []
    for _ in range(10 * CAPACITY_PER_S):
        futures.append(world.streams.submit(append("s", BODY)))
        await asyncio.sleep(1 / CAPACITY_PER_S)
    assert world.driver.admission.backlog.writes
    world.disk.release()
    assert {type(outcome) for outcome in await asyncio.gather(*futures)} == {Appended}


async def test_drops_waiting_write_whose_client_has_gone() -> None:
    world = await start_node()
    for path in ("s", "other"):
        await world.streams.submit(create(path))
    world.disk.hold = True
    world.streams.submit(append("other", bytes(MIN_WINDOW_BYTES)))
    abandoned = world.streams.submit(append("s", b"1"))
    abandoned.client = GoneClient()
    kept = world.streams.submit(append("s", b"2"))
    await asyncio.sleep(1.1)
    world.disk.release()
    with pytest.raises(Unavailable, match="client disconnected"):
        await abandoned
    await kept
    assert await content(world, "s") == b"2"


async def test_drops_waiting_delete_whose_client_has_gone() -> None:
    world = await start_node()
    for path in ("s", "other"):
        await world.streams.submit(create(path))
    await world.streams.submit(append("s", b"1"))
    world.disk.hold = True
    world.streams.submit(append("other", bytes(MIN_WINDOW_BYTES)))
    abandoned = world.streams.submit(Delete("s"))
    abandoned.client = GoneClient()
    await asyncio.sleep(1.1)
    world.disk.release()
    with pytest.raises(Unavailable, match="client disconnected"):
        await abandoned
    assert await content(world, "s") == b"1"


@pytest.mark.parametrize(("sync_s", "fsync_ms"), [(0.05, 0), (0.4, 0), (3.2, 400)])
async def test_slow_syncs_cause_no_standing_backlog(
    sync_s: float, fsync_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the local fsync is fast, the delay stands for that of replication."""
    monkeypatch.setattr(StallingKv, "fsync_latency_ms", lambda _: fsync_ms)
    world = await start_node()
    await world.streams.submit(create("s"))
    body = bytes(MIN_WINDOW_BYTES // 4)
    writes = []
    for _ in range(8):
        world.disk.hold = True
        writes += [world.streams.submit(append("s", body)) for _ in range(6)]
        await asyncio.sleep(sync_s)
        waiting_writes = len(world.driver.admission.backlog.writes)
        world.disk.release()
    assert waiting_writes == 0
    assert {type(outcome) for outcome in await asyncio.gather(*writes)} == {Appended}


async def test_timeouts_during_a_hung_sync_cause_no_shedding() -> None:
    world = await start_node()
    await world.streams.submit(create("s"))
    world.disk.hold = True
    results: list[WriteResult] = []
    for _ in range(25):
        world.streams.submit(append("s", bytes(MIN_WINDOW_BYTES // 4))).add_done_callback(results.append)
        await asyncio.sleep(1)
        world.driver.fail_overdue_requests()
    world.disk.release()
    await world.streams.submit(append("s"))
    assert not [result for result in results if isinstance(result, Overloaded)]
