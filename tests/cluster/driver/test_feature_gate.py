"""A node proposes a command only after its shard has reached the feature level that the command needs."""

import asyncio

import pytest

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.formats import ADDED_AT_LEVEL
from durable_streams_cluster.driver.driver import RECORD_TIME_INTERVAL_S
from durable_streams_cluster.raft import FEATURE_LEVEL
from durable_streams_cluster.replica import feature_level
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.outcomes import Appended, Deleted
from tests.support.virtual_time_node import append, create, start_node

pytestmark = pytest.mark.loop("virtual")


async def test_new_command_is_rejected_until_idle_shard_has_raised_its_level(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ADDED_AT_LEVEL, "Delete", FEATURE_LEVEL + 1)
    monkeypatch.setattr(feature_level, "ROLLBACK_WINDOW_MS", 5_000)
    world = await start_node()
    world.driver.replica.levels.supported += 1
    await world.streams.submit(create("s"))
    with pytest.raises(Unavailable, match=rf"\(Delete\) needs feature level {FEATURE_LEVEL + 1}.*nothing was stored"):
        await world.streams.submit(Delete("s"))
    assert isinstance(await world.streams.submit(append("s")), Appended)

    background = asyncio.ensure_future(world.services.background.run())
    await asyncio.sleep(2 * RECORD_TIME_INTERVAL_S + 1)
    assert isinstance(await world.streams.submit(Delete("s")), Deleted)
    background.cancel()
