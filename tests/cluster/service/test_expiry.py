"""Stream expiry through the driver, service and background tasks, in virtual time (PROTOCOL 5.1).

See docs/design/time.md.
"""

import asyncio

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.driver import RECORD_TIME_INTERVAL_S
from durable_streams_cluster.replica.feature_level import ROLLBACK_WINDOW_MS
from durable_streams_cluster.replica.messages import ReadIndexRequest, ReadIndexResponse
from durable_streams_cluster.routing.calls import SingleShardCalls
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.streams.commands import Append, Create, Delete, Fork
from durable_streams_cluster.streams.outcomes import Appended, Created, NotFound, SoftDeleted
from tests.support.fake_followers import FIRST_PEER, start_leader
from tests.support.virtual_time_node import (
    StallingKv,
    append,
    content,
    create,
    start_node,
    stream_exists,
)

pytestmark = pytest.mark.loop("virtual")


async def test_reads_and_appends_renew_ttl_but_head_does_not() -> None:
    world = await start_node()
    for path in ("read", "append", "head"):
        await world.streams.submit(create(path, ttl_s=10))
    for _ in range(5):
        await asyncio.sleep(7)
        assert isinstance(await world.streams.read("read", OffsetSentinel.NOW), Page)
        assert isinstance(await world.streams.submit(append("append")), Appended)
        await world.streams.head("head")
    assert await stream_exists(world, "read")
    assert await stream_exists(world, "append")
    assert not await stream_exists(world, "head")


async def test_stream_expires_exactly_at_ttl() -> None:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    await asyncio.sleep(9.999)
    assert await stream_exists(world, "s")
    await asyncio.sleep(0.001)
    assert not await stream_exists(world, "s")
    assert await world.streams.submit(append("s")) == NotFound()


async def test_read_within_touch_interval_renews_ttl_without_replication() -> None:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    steps = world.metrics.replica_steps
    await asyncio.sleep(0.9)
    await world.streams.read("s", OffsetSentinel.NOW)
    assert world.metrics.replica_steps == steps, "nothing was replicated"
    await asyncio.sleep(9.5)
    assert await stream_exists(world, "s"), "10.4 s after its creation, 9.5 s after the read"
    await asyncio.sleep(0.5)
    assert not await stream_exists(world, "s")


@pytest.mark.parametrize("command", [create("s"), append("s"), Delete("s")], ids=["create", "append", "delete"])
async def test_write_after_deadline_finds_stream_deleted(command: Create | Append | Delete) -> None:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    await world.streams.submit(append("s", b"old"))
    await asyncio.sleep(10)
    if isinstance(command, Create):
        outcome = await world.streams.submit(command)
        assert isinstance(outcome, Created)
        assert not outcome.existed
        assert await content(world, "s") == b""
    elif isinstance(command, Append):
        assert await world.streams.submit(command) == NotFound()
    else:
        assert await world.streams.submit(command) == NotFound()


async def test_expired_source_is_soft_deleted_and_cannot_be_forked() -> None:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s=10))
    await world.streams.submit(create("f", ttl_s=100, fork=Fork("s", None, 0)))
    await asyncio.sleep(10)
    outcome = await world.streams.submit(create("g", fork=Fork("s", None, 0)))
    assert type(outcome).__name__ == "ForkSourceDeleted"
    assert await world.streams.head("s") == SoftDeleted()
    assert await stream_exists(world, "f")


async def test_background_task_expires_idle_streams() -> None:
    world = await start_node()
    for number in range(20):
        await world.streams.submit(create(f"s{number}", ttl_s=10))
    wall_end = world.clock.wall_ms() + 10_000
    await world.streams.submit(create("wall", expires_at_ms=wall_end))
    await world.streams.submit(create("kept", ttl_s=1_000))
    await asyncio.sleep(9)
    await world.streams.submit(append("s0"))
    await asyncio.sleep(1)
    await world.services.background.expire_streams()
    view = world.driver.replica.store.committed
    assert [number for number in range(20) if view.find(f"s{number}") is not None] == [0]
    assert view.find("wall") is None
    assert view.find("kept") is not None
    await asyncio.sleep(9)
    await world.services.background.expire_streams()
    assert view.find("s0") is None, "the first round rescheduled its expiry entry"


async def test_streams_in_grace_period_do_not_block_expiry_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.background.EXPIRY_ENTRIES_PER_ROUND", 2)
    kv = StallingKv()
    world = await start_node(kv)
    for path in ("a", "b"):
        await world.streams.submit(create(path, ttl_s=100))
    await asyncio.sleep(0.001)
    await world.streams.submit(create("later"))
    restarted = await start_node(kv)
    await asyncio.sleep(50)
    await restarted.streams.submit(create("c", ttl_s=52))
    await asyncio.sleep(53)
    tasks = restarted.services.background
    assert not await tasks.expire_streams(), "streams that cannot expire yet are no backlog"
    for _ in range(2):
        await tasks.expire_streams()
    view = restarted.driver.replica.store.committed
    assert view.find("a") is not None
    assert view.find("c") is None


@pytest.mark.parametrize("is_wall_clock", [False, True])
async def test_backlog_expires_without_waiting_for_the_next_interval(
    is_wall_clock: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.background.EXPIRY_ENTRIES_PER_ROUND", 2)
    world = await start_node()
    deadline_ms = world.clock.wall_ms() + 10_000
    for number in range(40):
        path = f"s{number}"
        await world.streams.submit(create(path, expires_at_ms=deadline_ms) if is_wall_clock else create(path, ttl_s=10))
    running = asyncio.ensure_future(world.services.background.run())
    await asyncio.sleep(13)
    running.cancel()
    assert not world.driver.group.view.paths("", "", 100)


async def test_prunes_renewals_of_streams_deleted_through_other_nodes() -> None:
    world = await start_node()
    for path in ("gone", "kept"):
        await world.streams.submit(create(path, ttl_s=100))
        await world.streams.read(path, OffsetSentinel.NOW)
    await world.driver.group.propose(Delete("gone"), 100)
    await world.services.background.expire_streams()
    assert len(world.streams.expiry._renewed) == 1


async def test_renewals_of_many_deleted_streams_are_a_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.expiry.STREAMS_PER_ROUND", 2)
    world = await start_node()
    for path in "abcd":
        await world.streams.submit(create(path, ttl_s=100))
        await world.streams.read(path, OffsetSentinel.NOW)
    for path in "ab":
        await world.driver.group.propose(Delete(path), 100)
    assert await world.services.background.expire_streams()
    assert not await world.services.background.expire_streams()


async def test_wall_clock_jump_expires_nothing_until_trusted() -> None:
    world = await start_node()
    await world.streams.submit(create("ttl", ttl_s=10_000))
    await world.streams.submit(create("date", expires_at_ms=world.clock.wall_ms() + 3_600_000))
    world.clock.wall_offset_ms = -7_200_000
    await world.services.background.expire_streams()
    assert await stream_exists(world, "ttl")
    assert await stream_exists(world, "date")
    world.clock.wall_offset_ms = 3_600_000
    await world.services.background.expire_streams()
    assert await stream_exists(world, "date")
    await asyncio.sleep(599)
    assert await stream_exists(world, "date")
    await asyncio.sleep(1)
    assert not await stream_exists(world, "date"), "a wall clock that is stable for ten minutes is trusted"
    await world.services.background.expire_streams()
    assert await stream_exists(world, "ttl"), "TTLs do not depend on the wall clock"


async def test_expires_at_is_enforced_under_continuous_appends() -> None:
    world = await start_node()
    await world.streams.submit(create("s", expires_at_ms=world.clock.wall_ms() + 1_000))
    outcomes = []
    for _ in range(40):
        world.disk.hold = True
        waiting = [asyncio.ensure_future(world.streams.submit(append("s"))) for _ in range(3)]
        await asyncio.sleep(0.05)
        world.disk.release()
        outcomes += await asyncio.gather(*waiting)
    assert outcomes[-1] == NotFound()
    assert not await stream_exists(world, "s")


async def test_new_leader_delays_expiry_and_extends_ttl_by_a_tenth() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    await world.streams.submit(create("s", ttl_s=100))
    await world.streams.submit(create("short", ttl_s=1))
    await asyncio.sleep(0.001)
    await world.streams.submit(create("later"))
    restarted = await start_node(kv, origin_ms=77)
    await asyncio.sleep(1.999)
    assert await stream_exists(restarted, "short"), "nothing expires in the first two seconds"
    await asyncio.sleep(0.001)
    assert not await stream_exists(restarted, "short")
    await asyncio.sleep(107.9)
    assert await stream_exists(restarted, "s"), (
        "the old leader may have seen reads up to a tenth of the TTL after the touch"
    )
    await asyncio.sleep(0.1)
    assert not await stream_exists(restarted, "s")


async def test_grace_period_covers_stream_touched_by_last_log_entry() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    await world.streams.submit(create("s", ttl_s=1))
    restarted = await start_node(kv, origin_ms=77)
    await asyncio.sleep(1.999)
    assert await stream_exists(restarted, "s"), "nothing expires in the first two seconds"


async def test_no_grace_period_for_stream_touched_under_new_leader() -> None:
    kv = StallingKv()
    world = await start_node(kv)
    await world.streams.submit(create("s", ttl_s=10))
    restarted = await start_node(kv)
    await asyncio.sleep(5)
    await restarted.streams.submit(append("s"))
    await asyncio.sleep(9.9)
    assert await stream_exists(restarted, "s")
    await asyncio.sleep(0.1)
    assert not await stream_exists(restarted, "s")


async def test_downtime_does_not_count_toward_ttl() -> None:
    kv = StallingKv()
    world = await start_node(kv, origin_ms=1_000_000)
    await world.streams.submit(create("s", ttl_s=100))
    restarted = await start_node(kv, origin_ms=900_000_000)
    await asyncio.sleep(3)
    assert await stream_exists(restarted, "s")


@pytest.mark.slow
async def test_single_node_raises_feature_level() -> None:
    """Regression: a single node does not tick, so it kept using the old feature level after an upgrade."""
    world = await start_node()
    levels = world.driver.replica.levels
    levels.supported += 1
    running = asyncio.ensure_future(world.services.background.run())
    await asyncio.sleep(ROLLBACK_WINDOW_MS / 1000 + RECORD_TIME_INTERVAL_S + 5)
    assert levels.active == levels.applied == levels.supported
    running.cancel()


async def test_follower_read_renews_many_ttls_in_one_batch() -> None:
    """Regression: the leader answered a follower's batched read index request after one commit per stream."""
    driver, followers = await start_leader()
    streams = LocalStreamService(
        driver.group, Limits(), policies=Policies({}), authenticator=None, validators=(), shards=SingleShardCalls()
    )
    driver._ready_loop.start(streams.leader_hooks)
    paths = [f"s{number}" for number in range(50)]
    await asyncio.gather(*(streams.submit(create(path, ttl_s=3600)) for path in paths))
    await asyncio.sleep(400)
    before = driver.replica.core.log.last
    followers.deliver(FIRST_PEER, ReadIndexRequest(1, tuple(paths), ()))
    await asyncio.sleep(1)
    assert any(isinstance(message, ReadIndexResponse) for _, message in followers.received)
    assert driver.replica.core.log.last <= before + 2
