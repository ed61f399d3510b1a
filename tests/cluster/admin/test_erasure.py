"""The purge request on several shards, and the erasure of data in a bucket."""

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from durable_streams_cluster.admin.erasure import AWAIT_UNPINS, Eraser, PurgeRequester
from durable_streams_cluster.common.limits import MAX_FORK_DEPTH
from durable_streams_cluster.common.threads import BlockingRunner
from durable_streams_cluster.streams.commands import ConfirmUnpin, Delete, Fork, Trim
from durable_streams_cluster.streams.outcomes import Created
from durable_streams_proto.v1.admin_pb2 import PurgeRequest, PurgeResponse
from tests.cluster.cold_tier.harness import BODY, DELAY_S, start_cold_node
from tests.support.sharded import Deployment, running_shards
from tests.support.virtual_time_node import SimulatedClock, create

pytestmark = pytest.mark.loop("virtual")


async def purge_with_queued_unpin(deployment: Deployment) -> PurgeResponse:
    """Delete a source on shard 0 and its fork on shard 1, and purge before shard 0 has learned of the latter."""
    first, second = deployment.shards
    source = deployment.path_on(0, "source")
    fork = deployment.path_on(1, "fork")
    requesters = [PurgeRequester(node.group, node.calls) for node in deployment.shards]
    await first.local.submit(create(source))
    await second.local.submit(create(fork, fork=Fork(source, None, 0)))
    await first.local.submit(Delete(source))
    await second.group.propose(Delete(fork))
    return await requesters[0].purge(PurgeRequest())


async def test_purge_waits_until_deleted_fork_has_released_its_source() -> None:
    async with running_shards(2, background=True) as deployment:
        response = await purge_with_queued_unpin(deployment)
        assert [shard.number for shard in response.shards] == [1, 1]
        assert deployment.shards[0].group.view.find(deployment.path_on(0, "source")) is None


async def test_purge_runs_but_is_not_confirmed_while_deleted_fork_pins_its_source() -> None:
    async with running_shards(2, background=False) as deployment:
        response = await purge_with_queued_unpin(deployment)
        assert [shard.number for shard in response.shards] == [1, 0]
        assert "deleted forks" in response.shards[1].error
        assert [node.group.view.group_state().last_purge for node in deployment.shards] == [1, 1]


async def test_purge_waits_for_longest_cascade_although_every_outbox_appears_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running_shards(2, background=False) as deployment:
        nodes = deployment.shards
        requesters = [PurgeRequester(node.group, node.calls) for node in nodes]
        chain = [(nodes[depth % 2], deployment.path_on(depth % 2, f"s{depth}")) for depth in range(MAX_FORK_DEPTH + 1)]
        fork = None
        for node, path in chain:
            assert isinstance(await node.local.submit(create(path, fork=fork)), Created)
            fork = Fork(path, None, 0)
        for node, path in chain:
            await node.group.propose(Delete(path))
        call = nodes[0].calls.call

        async def deliver_then_call(shard: int, method: Any, request: Any, *, timeout_s: float) -> Any:
            """Move the cascade to the other shard after that shard has answered, and before this one answers."""
            if method is AWAIT_UNPINS and (unpins := nodes[shard].group.view.queued_unpins(None, 1)):
                await asyncio.sleep(1)
                await nodes[1 - shard].group.propose(unpins[0])
                await nodes[shard].group.propose(ConfirmUnpin(unpins[0].fork_ref))
            return await call(shard, method, request, timeout_s=timeout_s)

        monkeypatch.setattr(nodes[0].calls, "call", deliver_then_call)
        response = await requesters[0].purge(PurgeRequest())
        assert [shard.number for shard in response.shards] == [1, 1]
        assert [path for node, path in chain if node.group.view.find(path)] == []


async def test_erasure_age_covers_trim_that_waits_for_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def age_s() -> float:
        return next(eraser.collect_metrics()).samples[0].value

    node = await start_cold_node()
    within_s = 4 * DELAY_S
    await node.write("chat")
    await node.offload()
    await node.sweep()
    await node.streams.submit(Trim("chat", None, len(BODY), node.meta("chat").generation))
    (tmp_path / "erased").touch()
    kv = mock.Mock(**{"start_erasure.return_value.progress": ""})
    monkeypatch.setattr(BlockingRunner, "run", mock.AsyncMock())
    eraser = Eraser(directory=tmp_path, kv=kv, driver=node.driver, clock=SimulatedClock(), within_s=within_s)
    task = asyncio.create_task(eraser.run())
    await asyncio.sleep(1.1 * within_s)
    assert kv.start_erasure.call_count == 3, "the cycles continue without a sweep"
    assert age_s() > within_s
    await node.tier.sweeper.sweep()
    await asyncio.sleep(5)
    assert age_s() < 10
    task.cancel()
