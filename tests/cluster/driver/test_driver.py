"""The order in which a leader completes local writes and sends the commit index to its followers."""

import asyncio

import pytest

from durable_streams_cluster.api.future import WriteResult
from durable_streams_cluster.raft import AppendEntries
from tests.cluster.replica.harness import create
from tests.support.fake_followers import FakeFollowers, start_leader

pytestmark = pytest.mark.loop("virtual")


def count_commit_updates(followers: FakeFollowers, path: str) -> int:
    """Count the empty AppendEntries messages whose commit index covers the entry that contains ``path``."""
    sent = [message for _, message in followers.received if isinstance(message, AppendEntries)]
    index = next(entry.index for message in sent for entry in message.entries if path.encode() in entry.data)
    return sum(1 for message in sent if message.commit >= index and not message.entries)


async def test_commit_is_broadcast_before_writes_complete() -> None:
    driver, followers = await start_leader()
    update_counts: list[int] = []

    def on_result(_: WriteResult) -> None:
        update_counts.append(count_commit_updates(followers, "stream-0"))

    for number in range(3):
        driver.group.propose(create(f"stream-{number}"), 100).add_done_callback(on_result)
    await asyncio.sleep(0.001)
    assert update_counts == [2, 2, 2]
    assert count_commit_updates(followers, "stream-0") == 2
