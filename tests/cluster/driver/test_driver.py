"""The order in which a leader completes local writes and sends the commit index to its followers."""

import asyncio

import pytest

from durable_streams_cluster.api.future import Told
from durable_streams_cluster.driver.ready_loop import MAX_EAGER_COMPLETIONS
from durable_streams_cluster.raft import AppendEntries
from tests.cluster.replica.harness import create
from tests.support.fake_followers import Followers, leading
from tests.support.virtual_time_node import simulate


def news(followers: Followers, path: str) -> int:
    """Count the empty AppendEntries messages whose commit index covers the entry that contains ``path``."""
    sent = [message for _, message in followers.heard if isinstance(message, AppendEntries)]
    index = next(each.index for message in sent for each in message.entries if path.encode() in each.data)
    return sum(1 for message in sent if message.commit >= index and not message.entries)


@pytest.mark.parametrize(
    ("writes", "updates_before"), [(1, 0), (MAX_EAGER_COMPLETIONS, 0), (MAX_EAGER_COMPLETIONS + 1, 2)]
)
def test_few_are_answered_before_news_is_sent_and_many_after(writes: int, updates_before: int) -> None:
    async def main() -> None:
        driver, followers = await leading()
        heard: list[int] = []

        def told(_: Told) -> None:
            heard.append(news(followers, "stream-0"))

        for number in range(writes):
            driver.group.propose(create(f"stream-{number}"), 100).then(told)
        await asyncio.sleep(0.001)
        assert len(heard) == writes
        assert set(heard) == {updates_before}
        assert news(followers, "stream-0") == 2

    simulate(main)
