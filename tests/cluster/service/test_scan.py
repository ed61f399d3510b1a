"""Background tasks limit their in-flight proposals, so that they do not delay client writes."""

import asyncio

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.config.prefix_policies import parse_policies
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.service.scan import AT_ONCE
from durable_streams_cluster.streams.commands import Command, Delete
from tests.support.virtual_time_node import World, append, background_tasks, create, simulate, started

MANY = 5 * AT_ONCE + 1


class Watched:
    """A spy that records the peak number of a node's in-flight proposals."""

    def __init__(self, world: World) -> None:
        self.proposed = self.open = self.most = 0
        self._propose = world.driver.group.propose
        world.driver.group.propose = self.propose  # type: ignore[method-assign]

    def propose(self, command: Command, size: int) -> Answer:
        answer = self._propose(command, size)
        self.proposed, self.open = self.proposed + 1, self.open + 1
        self.most = max(self.most, self.open)
        answer.then(self._told)
        return answer

    def _told(self, _: object) -> None:
        self.open -= 1


def test_streams_that_grew_alike_are_trimmed_a_few_at_a_time() -> None:
    async def main() -> None:
        world = await started()
        world.replace_streams(
            LocalStreams(
                world.driver.group,
                world.limits,
                policies=parse_policies("logs/ retain-bytes=10"),
                guard=None,
                validators=(),
            )
        )
        for number in range(MANY):
            await world.streams.create(create(f"logs/{number}"))
            for _ in range(3):
                await world.streams.append(append(f"logs/{number}", b"0123456789"))
        watched = Watched(world)
        await world.streams.retention.round()
        assert (watched.proposed, watched.most, watched.open) == (MANY, AT_ONCE, 0)

    simulate(main)


def test_streams_whose_time_is_up_together_end_a_few_at_a_time() -> None:
    async def main() -> None:
        world = await started()
        for number in range(MANY):
            await world.streams.create(create(f"tmp/{number}", ttl_s=10))
        await world.streams.create(create("gone", ttl_s=10))
        await asyncio.sleep(11)
        await world.streams.delete(Delete("gone"))
        watched = Watched(world)
        await background_tasks(world).expire()
        assert (watched.proposed, watched.most, watched.open) == (MANY, AT_ONCE, 0)

    simulate(main)
