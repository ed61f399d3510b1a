"""Changes of the write mode on several shards."""

import logging

import pytest

from durable_streams_cluster.admin.write_mode import WriteModeSetter
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_proto.v1.admin_pb2 import SetWriteModeRequest
from tests.support.sharded import running_shards

pytestmark = pytest.mark.loop("virtual")


async def test_repeated_request_reaches_shard_that_was_down(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    request = SetWriteModeRequest(mode="read-only")
    async with running_shards(2) as deployment:
        setter, _ = (WriteModeSetter(node.group, node.calls) for node in deployment.shards)
        deployment.cut(1)
        first, second = (await setter.set_mode(request)).shards
        assert (first.mode, second.mode) == ("read-only", "")
        assert second.error
        deployment.heal(1)
        await deployment.wait_until_connected()
        assert [shard.mode for shard in (await setter.set_mode(request)).shards] == ["read-only"] * 2
        assert all(node.group.view.group_state().is_read_only for node in deployment.shards)
    assert caplog.messages.count("write mode changed") == 2


async def test_rejects_request_without_a_mode() -> None:
    async with running_shards(2) as deployment:
        node = deployment.shards[0]
        with pytest.raises(BadRequest, match="must be one of writable, read-only, sealed"):
            await WriteModeSetter(node.group, node.calls).set_mode(SetWriteModeRequest())
