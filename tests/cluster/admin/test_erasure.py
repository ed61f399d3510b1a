"""The purge request on several shards."""

import pytest

from durable_streams_cluster.admin.erasure import PurgeRequester
from durable_streams_cluster.streams.commands import Delete, Fork
from durable_streams_proto.v1.admin_pb2 import PurgeRequest, PurgeResponse
from tests.support.sharded import Deployment, running_shards
from tests.support.virtual_time_node import create

pytestmark = pytest.mark.loop("virtual")


async def purge_with_queued_unpin(deployment: Deployment) -> PurgeResponse:
    """Delete a source on shard 0 and its fork on shard 1, and purge before shard 0 has learned of the latter."""
    first, second = deployment.shards
    source, fork = deployment.path_on(0, "source"), deployment.path_on(1, "fork")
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
