"""The storage watchdog: readiness, logging and leadership when an operation is slow or does not finish."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import cast

import pytest

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.watchdog import DEADLINE_S, LONG_DEADLINE_S, TICK_S, Operation, Watchdog
from durable_streams_cluster.membership.topology import TopologyPublisher
from durable_streams_cluster.raft import Heartbeat
from durable_streams_cluster.server.readiness import check_storage
from durable_streams_cluster.storage.identity import StoredIdentity
from tests.support.fake_followers import FIRST_PEER, LOCAL_NODE, SECOND_PEER, start_leader
from tests.support.virtual_time_node import DoneCallback, SimulatedDisk, StallingKv, create, start_node

pytestmark = pytest.mark.loop("virtual")

DEADLINE_TICKS = round(DEADLINE_S / TICK_S)
Recover = Callable[[], None]


def disk_of(driver: Driver) -> SimulatedDisk:
    return cast("SimulatedDisk", driver._disk)


def hang_sync(driver: Driver) -> Recover:
    disk = disk_of(driver)
    disk.hold = True
    driver._ready_loop._syncs.start(flush=False)
    return disk.release


def hang_flush(driver: Driver) -> Recover:
    disk = disk_of(driver)
    disk.hold = True
    driver._ready_loop._syncs.start(flush=True)
    return disk.release


def hang_read(driver: Driver) -> Recover:
    callbacks: list[DoneCallback] = []

    def load(_keys: Sequence[bytes], done: DoneCallback) -> None:
        callbacks.append(done)

    disk_of(driver).load = load  # type: ignore[attr-defined]
    driver._ready_loop.prefetcher._load_keys([b"key"])
    return lambda: callbacks[0](None)


def stall_writes(driver: Driver) -> Recover:
    kv = cast("StallingKv", driver._ready_loop._kv)
    kv.stalls = 10**9
    driver.replica._must_record_time = True
    driver._ready_loop.schedule_step()
    return lambda: setattr(kv, "stalls", 0)


FAULTS = {
    Operation.SYNC: hang_sync,
    Operation.FLUSH: hang_flush,
    Operation.READ: hang_read,
    Operation.WRITE: stall_writes,
}


@pytest.mark.parametrize("operation", FAULTS)
async def test_stuck_leader_hands_over_and_reports_cause(
    operation: Operation, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "durable_streams_cluster.driver.watchdog")
    driver, followers = await start_leader()
    followers.storage_delay_ticks[FIRST_PEER] = 1000
    recover = FAULTS[operation](driver)
    await asyncio.sleep(2.9)
    assert driver.group.is_leader
    await asyncio.sleep(0.3)
    assert (driver.group.is_leader, followers.transferees) == (False, [SECOND_PEER])
    assert check_storage(driver.status())[0]

    await asyncio.sleep(2)
    is_ready, reason = check_storage(driver.status())
    assert not is_ready
    assert reason.startswith(f"{operation.value} has not finished after 5 s")
    assert driver.group.is_isolated

    recover()
    await asyncio.sleep(0.2)
    assert check_storage(driver.status())[0]
    assert not driver.group.is_isolated
    assert [record.message for record in caplog.records if record.name.endswith("watchdog")] == [
        "storage operation is overdue; this node is not ready",
        "storage has recovered",
    ]
    driver.close()


async def test_stuck_leader_keeps_serving_if_followers_are_stuck_too() -> None:
    driver, followers = await start_leader()
    followers.storage_delay_ticks = {FIRST_PEER: 1000, SECOND_PEER: 1000}
    hang_flush(driver)
    await asyncio.sleep(DEADLINE_S + 1)
    assert driver.status().overdue_operation is not None
    assert (driver.group.is_leader, driver.group.is_isolated) == (True, False)
    driver.close()


async def test_stuck_follower_names_no_leader_to_clients() -> None:
    driver, followers = await start_leader()
    topology = TopologyPublisher(
        stored_identity=StoredIdentity(LOCAL_NODE, 0, "c-1", bootstrapped=True),
        client_address="n1:1",
        driver=driver,
        peer_client_addresses=dict,
    )
    heartbeat = Heartbeat(Term(driver.group.term + 1), Index(0), 0)
    hang_read(driver)
    reported_leaders = []
    for _ in range(round(DEADLINE_S) + 1):
        followers.deliver(FIRST_PEER, heartbeat)
        await asyncio.sleep(1)
        reported_leaders.append(topology.current().leader)
    assert driver.group.leader == FIRST_PEER
    assert (reported_leaders[0], reported_leaders[-1]) == (FIRST_PEER, "")
    driver.close()


async def test_drain_avoids_transferee_with_slow_storage() -> None:
    driver, followers = await start_leader()
    followers.storage_delay_ticks[FIRST_PEER] = 10
    await asyncio.sleep(0.5)
    await driver.transfer_leadership()
    assert set(followers.transferees) == {SECOND_PEER}
    driver.close()


async def test_sole_voter_is_ready_until_long_deadline() -> None:
    world = await start_node()
    maintenance = asyncio.create_task(world.driver.run_maintenance())
    world.disk.hold = True
    write = asyncio.ensure_future(world.streams.submit(create("a")))
    await asyncio.sleep(LONG_DEADLINE_S - 1)
    assert check_storage(world.driver.status())[0]
    await asyncio.sleep(3)
    assert not check_storage(world.driver.status())[0]
    assert not world.driver.group.is_isolated
    world.disk.release()
    await asyncio.sleep(2)
    assert check_storage(world.driver.status())[0]
    maintenance.cancel()
    await asyncio.gather(maintenance, write, return_exceptions=True)


@pytest.mark.parametrize(
    ("operation", "makes_progress", "is_overdue"),
    [(Operation.APPLY, False, True), (Operation.APPLY, True, False), (Operation.CHECKPOINT, False, False)],
)
def test_only_operation_without_progress_is_overdue(
    operation: Operation, makes_progress: bool, is_overdue: bool
) -> None:
    watchdog = Watchdog()
    for tick in range(DEADLINE_TICKS + 2):
        identity = tick // 10 if makes_progress else 0
        watchdog.sample({operation: identity}, finished_syncs=0, elapsed_ticks=1, is_sole_voter=False)
    assert (watchdog.overdue is not None) == is_overdue


@pytest.mark.parametrize(("durations", "typical"), [([8] * 5, 8), ([40, 0, 0] * 3, 0), ([8] * 9 + [0] * 5, 0)])
def test_typical_sync_duration_ignores_outliers(durations: list[int], typical: int) -> None:
    watchdog = Watchdog()
    for number, ticks in enumerate(durations):
        for _ in range(ticks + 1):
            watchdog.sample({Operation.SYNC: number}, finished_syncs=number, elapsed_ticks=1, is_sole_voter=False)
    watchdog.sample({}, finished_syncs=len(durations), elapsed_ticks=1, is_sole_voter=False)
    assert watchdog.delay.sync_ticks == typical
