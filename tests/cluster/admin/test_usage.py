"""The usage of owners, as the Admin API reports it."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.admin import usage
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_proto.v1.admin_pb2 import UsageRequest
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import create

pytestmark = pytest.mark.loop("virtual")


async def test_pages_sum_usage_over_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "PAGE_SIZE", 2)
    async with running_shards(2) as deployment:
        lister, _ = (usage.UsageLister(node.group.view, node.calls) for node in deployment.shards)
        for shard, owner in ((0, "a"), (0, "b"), (0, "c"), (1, "b"), (1, "c")):
            command = replace(create(deployment.path_on(shard, owner)), owner=owner, body=b"123")
            await deployment.shards[shard].local.submit(command)
        await deployment.shards[0].local.submit(create(deployment.path_on(0, "unowned")))

        async def page(after: str = "", owner: str = "") -> list[tuple[str, int, int]]:
            response = await lister.list_owners(UsageRequest(after=after, owner=owner))
            return [(row.owner, row.streams, row.stored_bytes) for row in response.owners]

        assert await page("") == [("a", 1, 3), ("b", 2, 6)]
        assert await page("b") == [("c", 2, 6)]
        assert await page(owner="c") == [("c", 2, 6)]
        assert await page(owner="d") == [("d", 0, 0)]
        deployment.cut(1)
        with pytest.raises(Unavailable, match="usage of shard 1"):
            await page("")
