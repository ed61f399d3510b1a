"""Forks whose source is on another shard, through the stream services of several shards."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.errors import ClusterError, Overloaded, OverQuota, Unavailable, WrongShard
from durable_streams_cluster.service import forks as forking
from durable_streams_cluster.service.backup_holds import HOLD, MAX_HOLD_MS, RELEASE
from durable_streams_cluster.service.fork_intents import MAX_INTENT_WAIT_S
from durable_streams_cluster.service.fork_protocol import AUDIT, PIN, AuditRequest, ForkStep
from durable_streams_cluster.streams.commands import (
    CompleteFork,
    Create,
    Delete,
    Fork,
    Hold,
    LeaseTerms,
    Quota,
    Release,
)
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_cluster.streams.outcomes import (
    Appended,
    Created,
    Deleted,
    ForkSourceDeleted,
    ForkSourceMissing,
    NotFound,
    SoftDeleted,
)
from tests.support.sharded import Deployment, running_shards
from tests.support.virtual_time_node import append, create

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

AUDIT_WAIT_S = 8


@pytest.fixture(autouse=True)
def _audit_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.pins.AUDIT_DELAY_MS", 5_000)


class Family:
    """A source on shard 0 with two appends, and the path of its fork on shard 1."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.source = deployment.path_on(0, "source")
        self.path = deployment.path_on(1, "fork")
        self.fork = create(self.path, fork=Fork(self.source, None, 0))

    def streams(self, shard: int) -> Any:
        return self.deployment.shards[shard].local

    async def fork_count(self) -> int:
        (source,) = (await self.streams(0).list_streams(self.source, "", 1)).streams
        return source.fork_count

    async def call(self, shard: int, method: Any, request: Any) -> Any:
        return await self.deployment.shards[2].calls.call(shard, method, request, timeout_s=5)

    def assert_idle(self) -> None:
        for node in self.deployment.shards:
            assert node.group.view.intents(None, 1) == node.group.view.queued_unpins(None, 1) == []
            admission = node.world.driver.admission
            assert (admission.inflight_bytes, admission.pending_writes) == (0, 0)


@asynccontextmanager
async def running_family(*, background: bool = True) -> AsyncIterator[Family]:
    async with running_shards(3, background=background) as deployment:
        family = Family(deployment)
        await family.streams(0).submit(replace(create(family.source, ttl_s=3600), body=b"abc"))
        await family.streams(0).submit(append(family.source, b"def"))
        yield family


@pytest.mark.parametrize(
    ("position", "sub_offset", "changes"),
    [
        (None, 0, {}),
        (0, 0, {}),
        (3, 0, {"content_type": None}),
        (3, 2, {"closed": True}),
        (3, 9, {}),
        (2, 0, {}),
        (7, 0, {}),
        (None, 0, {"content_type": "application/json"}),
        (None, 0, {"ttl_s": 5, "user_metadata": '{"a":1}', "lease": LeaseTerms(5_000, b"end")}),
        (None, 0, {"body": b"xy", "max_bytes": 7}),
    ],
)
async def test_outcomes_match_those_of_local_fork(
    position: int | None, sub_offset: int, changes: dict[str, Any]
) -> None:
    async with running_family(background=False) as family:
        source = await family.streams(0).head(family.source)
        offset = None if position is None else Offset(source.next_offset.generation, position) if position else START
        command = replace(family.fork, fork=Fork(family.source, offset, sub_offset), **changes)

        async def observe(shard: int) -> list[object]:
            streams = family.streams(shard)
            path = family.deployment.path_on(shard, "fork")
            requests = (command, command, replace(command, ttl_s=77))
            outcomes = [await streams.submit(replace(request, path=path)) for request in requests]
            rows = (await streams.list_streams(path, "", 1)).streams
            varying = {"path": "", "stream_id": "", "metadata_version": "", "created_at_ms": 0, "shard": None}
            return [*outcomes, *(replace(row, **varying) for row in rows)]

        assert await observe(1) == await observe(0)


async def test_refuses_fork_of_deleted_or_expired_source() -> None:
    async with running_family(background=False) as family:
        expired = family.deployment.path_on(0, "expired")
        await family.streams(0).submit(create(expired, ttl_s=1))
        await family.streams(0).submit(replace(family.fork, path=family.deployment.path_on(0, "sibling")))
        await family.streams(0).submit(Delete(family.source))
        await asyncio.sleep(5)
        assert await family.streams(1).submit(family.fork) == ForkSourceDeleted()
        assert await family.streams(1).submit(create(family.path, fork=Fork(expired, None, 0))) == ForkSourceMissing()


async def test_requests_for_the_path_wait_for_the_fork_in_order() -> None:
    async with running_family() as family:
        streams = family.streams(1)
        disk = family.deployment.shards[0].world.disk
        disk.hold = True
        writes = [streams.submit(family.fork), streams.submit(append(family.path)), streams.submit(family.fork)]
        await asyncio.sleep(0.5)
        head = asyncio.ensure_future(streams.head(family.path))
        assert streams.read_nowait(family.path, START) is None
        await asyncio.sleep(0.5)
        disk.release()
        created, appended, repeated = [await write for write in writes]
        assert (created.existed, appended.next_offset.position, repeated.existed) == (False, 7, True)
        assert isinstance(await head, StreamInfo)
        assert await family.fork_count() == 1
        family.assert_idle()


async def test_leader_finishes_intent_of_failed_proposer_while_writes_wait() -> None:
    async with running_family() as family:
        await family.deployment.shards[1].group.propose(replace(family.fork, body=b"g"), 0)
        appended = await family.streams(1).submit(append(family.path))
        assert isinstance(appended, Appended)
        assert appended.next_offset.position == 8
        family.assert_idle()


@pytest.mark.parametrize("body", [b"", b"g"])
async def test_request_reports_creation_if_leader_completes_its_intent_first(body: bytes) -> None:
    async with running_family(background=False) as family:
        source_view = family.deployment.shards[0].group.view
        group = family.deployment.shards[1].group

        def complete_and_append(step: ForkStep) -> None:
            if step is ForkStep.PIN_ANSWERED:
                (intent,) = group.view.intents(None, 1)
                pin = source_view.pin(source_view.slot_of(family.source), intent.pin.fork_ref.id)
                assert pin is not None
                group.propose(CompleteFork(family.path, pin.fork_ref.id, pin.origin), 0)
                group.propose(replace(append(family.path), close=True), 0)

        family.streams(1).fork_steps.listener = complete_and_append
        created = await family.streams(1).submit(replace(family.fork, body=body))
        assert (created.existed, created.closed, created.next_offset.position) == (False, False, 6 + len(body))
        page = await family.streams(1).read(family.path, created.next_offset)
        assert (page.next.position, page.closed) == (7 + len(body), True)


async def test_stuck_intent_is_explained() -> None:
    async with running_family(background=False) as family:
        await family.deployment.shards[1].group.propose(family.fork, 0)
        for request in (family.streams(1).head(family.path), family.streams(1).submit(Delete(family.path))):
            with pytest.raises(Unavailable, match=f"waits for the shard of '{family.source}'"):
                await request


@pytest.mark.parametrize("fault", ["unreachable", "unresponsive"])
async def test_unavailable_source_refuses_fork_and_frees_its_path(fault: str) -> None:
    async with running_family() as family:
        disk = family.deployment.shards[0].world.disk
        if fault == "unreachable":
            family.deployment.cut(0)
        else:
            disk.hold = True
        with pytest.raises(Unavailable, match=r"shard 0 is unavailable.*nothing was created"):
            await family.streams(1).submit(family.fork)
        assert isinstance(await family.streams(1).submit(create(family.path)), Created)
        family.deployment.heal(0)
        disk.release()
        await asyncio.sleep(10)
        assert await family.fork_count() == 0
        family.assert_idle()


async def test_fork_over_quota_leaves_no_pin() -> None:
    async with running_family(background=False) as family:
        with pytest.raises(OverQuota):
            await family.streams(1).submit(replace(family.fork, owner="me", quota=Quota(0, None)))
        assert await family.fork_count() == 0
        family.assert_idle()


async def test_delete_of_last_fork_cascades_across_shards_before_it_is_answered() -> None:
    async with running_family(background=False) as family:
        leaf = family.deployment.path_on(2, "leaf")
        await family.streams(1).submit(family.fork)
        await family.streams(2).submit(create(leaf, fork=Fork(family.path, None, 0)))
        for shard, path in enumerate((family.source, family.path)):
            assert await family.streams(shard).submit(Delete(path)) == Deleted(soft=True)
        assert await family.streams(2).submit(Delete(leaf)) == Deleted(soft=False)
        assert await family.streams(0).head(family.source) == await family.streams(1).head(family.path) == NotFound()
        family.assert_idle()


async def test_unavailable_shard_delays_only_its_own_unpins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.fork_protocol.SWEEP_BATCH_SIZE", 2)
    async with running_family() as family:
        deployment = family.deployment
        other = family.deployment.path_on(2, "source")
        await family.streams(2).submit(create(other))
        paths = [deployment.path_on(1, f"fork{number}") for number in range(8)]
        for path, source in zip(paths, [family.source, other] * 4, strict=True):
            await family.streams(1).submit(create(path, fork=Fork(source, None, 0)))
        await family.streams(2).submit(Delete(other))
        deployment.cut(0)
        deployment.cut(2)
        for path in paths:
            assert await family.streams(1).submit(Delete(path)) == Deleted(soft=False)
        assert await family.streams(2).head(other) == SoftDeleted()
        deployment.heal(2)
        await asyncio.sleep(20)
        assert (await family.streams(2).head(other), await family.fork_count()) == (NotFound(), 4)
        deployment.heal(0)
        await asyncio.sleep(20)
        assert await family.fork_count() == 0


async def test_audit_removes_delayed_pin_but_only_after_an_answer() -> None:
    async with running_family() as family:
        await family.streams(1).submit(replace(family.fork, path=family.deployment.path_on(1, "kept")))
        pin = (await family.deployment.shards[1].group.propose(family.fork, 0)).pin
        await family.streams(1).submit(Delete(family.path))
        await family.call(0, PIN, pin)
        family.deployment.cut(1)
        await asyncio.sleep(AUDIT_WAIT_S)
        assert await family.fork_count() == 2
        family.deployment.heal(1)
        await asyncio.sleep(15)
        assert await family.fork_count() == 1
        assert family.deployment.shards[0].group.view.unaudited_pins(2**62, None, 1) == []


async def test_audit_counts_intents_and_is_answered_only_by_the_owner() -> None:
    async with running_family(background=False) as family:
        pin = (await family.deployment.shards[1].group.propose(family.fork, 0)).pin
        assert await family.call(1, AUDIT, AuditRequest(pin.fork_ref, family.path))
        with pytest.raises(WrongShard):
            await family.call(2, AUDIT, AuditRequest(pin.fork_ref, family.path))


async def test_fork_waits_for_short_hold() -> None:
    async with running_family() as family:
        held = await family.call(0, HOLD, Hold("backup"))
        forked = family.streams(1).submit(family.fork)
        await asyncio.sleep(1)
        assert await family.fork_count() == 0
        assert (await family.call(0, RELEASE, Release("backup", held.since_ms))).was_held
        assert isinstance(await forked, Created)


async def test_abandoned_hold_refuses_forks_until_it_expires() -> None:
    async with running_family() as family:
        held = await family.call(0, HOLD, Hold("backup"))
        with pytest.raises(Unavailable, match="a backup is taking its checkpoints"):
            await family.streams(1).submit(family.fork)
        await asyncio.sleep(MAX_HOLD_MS / 1000)
        assert isinstance(await family.streams(1).submit(family.fork), Created)
        assert not (await family.call(0, RELEASE, Release("backup", held.since_ms))).was_held


@pytest.mark.parametrize("step", ForkStep)
@pytest.mark.leaves_work_unfinished  # On the node that has crashed.
async def test_recovers_from_crash_after_each_step(step: ForkStep) -> None:
    async with running_family() as family:
        deployment = family.deployment
        restarts = list[asyncio.Task[None]]()

        def crash_after_step(shard: int) -> None:
            def listen(reported: ForkStep) -> None:
                if reported is step and not restarts:
                    deployment.shards[shard].world.driver._ready_loop.stop()
                    restarts.append(asyncio.ensure_future(deployment.restart(shard)))

            family.streams(shard).fork_steps.listener = listen

        async def repeat(command: Create | Delete) -> object:
            while True:
                try:
                    async with asyncio.timeout(20):
                        return await family.streams(1).submit(command)
                except ClusterError, TimeoutError:
                    await asyncio.sleep(1)

        crash_after_step(0)
        crash_after_step(1)
        await repeat(replace(family.fork, content_type="application/json"))
        assert (await repeat(replace(family.fork, body=b"g"))).next_offset.position == 7
        await asyncio.sleep(AUDIT_WAIT_S)
        assert await family.fork_count() == 1
        await family.streams(0).submit(Delete(family.source))
        await repeat(Delete(family.path))
        await asyncio.sleep(15)
        assert restarts
        assert await family.streams(0).head(family.source) == NotFound()
        family.assert_idle()


async def test_concurrent_forks_into_one_append_succeed_on_a_slow_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each fork scanned the append from its start, so most of the pins timed out in the queue."""
    run_slice = forking._run_slice

    async def run_slice_slowly(search: Any) -> Any:
        await asyncio.sleep(0.01)
        return await run_slice(search)

    monkeypatch.setattr(forking, "_run_slice", run_slice_slowly)
    async with running_family() as family:
        source = family.deployment.path_on(0, "json")
        counts = range(125_000, 45_000, -1_000)
        await family.streams(0).submit(
            Create(source, "application/json", None, None, False, b"1," * 125_000 + b"1", None)
        )
        forks = [
            Create(family.deployment.path_on(1, f"f{count}"), None, None, None, False, b"", Fork(source, START, count))
            for count in counts
        ]
        results = [family.streams(1).submit(fork) for fork in forks]
        assert [(await result).next_offset.position for result in results] == [2 * count - 1 for count in counts]


@pytest.mark.parametrize("is_inherited", [False, True], ids=["source on that shard", "fork point on that shard"])
async def test_forks_that_wait_for_one_shard_do_not_block_others(
    monkeypatch: pytest.MonkeyPatch, is_inherited: bool
) -> None:
    monkeypatch.setattr(forking, "MAX_PENDING_FORKS", 2)
    async with running_family() as family:
        deployment = family.deployment
        streams = family.streams(1)
        await streams.submit(family.fork)
        deployment.cut(0)

        def fork(name: str, source: str) -> Any:
            return streams.submit(create(deployment.path_on(1, name), fork=Fork(source, START, 1)))

        blocked_source = family.path if is_inherited else family.source
        blocked = [fork(name, blocked_source) for name in "ab"]
        with pytest.raises(Overloaded, match="limit: pending_forks"):
            fork("c", blocked_source)
        sources = [deployment.path_on(shard, "healthy") for shard in (1, 2)]
        for source in sources:
            await deployment.shards[1].router.submit(replace(create(source), body=b"abc"))
            assert isinstance(await fork(f"fork-of-{source}", source), Created)
        for result in blocked:
            with pytest.raises(Unavailable):
                await result


async def test_writes_behind_a_stuck_intent_wait_for_one_timeout() -> None:
    async with running_family(background=False) as family:
        await family.deployment.shards[1].group.propose(family.fork, 0)
        commands = [append(family.path), family.fork, append(family.path)]
        writes = [asyncio.ensure_future(family.streams(1).submit(command)) for command in commands]
        await asyncio.sleep(1.5 * MAX_INTENT_WAIT_S)
        assert all(write.done() and isinstance(write.exception(), Unavailable) for write in writes)
