"""``SyncScheduler`` runs one fsync at a time, each covering all earlier writes."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from durable_streams_cluster.driver.disk_io import SyncScheduler
from durable_streams_cluster.driver.wall_clock import NodeClock
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.support.virtual_time_node import SimulatedClock, SimulatedDisk, StallingKv

pytestmark = pytest.mark.loop("virtual")


def make_scheduler(disk: Any, on_synced: Callable[[int | None, bool], None]) -> SyncScheduler:
    clock = NodeClock(SimulatedClock())
    return SyncScheduler(
        kv=disk._kv, disk=disk, clock=clock, metrics=Metrics(), on_synced=on_synced, on_error=lambda _: None
    )


async def test_sync_covers_only_writes_before_its_start() -> None:
    kv = StallingKv()
    disk = SimulatedDisk(kv, asyncio.get_running_loop())
    durable_seqs: list[int | None] = []
    syncs = make_scheduler(disk, lambda durable, _: durable_seqs.append(durable))
    syncs.start_if_due()
    assert not syncs.in_flight, "no sync was requested"
    syncs.request(1)
    syncs.request(2)
    disk.hold = True
    syncs.start_if_due()
    syncs.request(3)
    syncs.start_if_due()
    assert (disk.waiting, syncs.in_flight) == (1, True)
    disk.release()
    await asyncio.sleep(0)
    assert (durable_seqs, syncs.in_flight) == ([2], False), "Ready 3 may have been written after the sync started"
    syncs.start_if_due()
    await asyncio.sleep(0)
    syncs.start(flush=False)
    await asyncio.sleep(0)
    assert durable_seqs == [2, 3, None], "the last sync covered no new Ready"


async def test_quiesced_work_runs_after_next_sync() -> None:
    disk = SimulatedDisk(StallingKv(), asyncio.get_running_loop())
    done: list[str] = []
    syncs = make_scheduler(disk, lambda *_: None)
    disk.hold = True
    syncs.start(flush=False)
    syncs.run_quiesced(lambda: done.append("work"))
    assert (syncs.in_flight, syncs.blocks_writes, done) == (True, False, [])
    disk.release()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert done == ["work"], "the work should run without waiting for another write"
