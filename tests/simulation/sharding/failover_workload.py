"""Failover workload: pipelines of plain appends through a router, which only the router can keep exact."""

import asyncio
from collections import Counter
from itertools import count
from random import Random

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.outcomes import Appended
from tests.simulation.clients import TEXT, Client
from tests.simulation.node import LIMITS, BrokenConnection, NodeProcess
from tests.simulation.sharding.deployment import Deployment

IDLE_PIPELINE_PROBABILITY = 0.05
"""The probability that the client starts a pipeline in an interval in which no fault has asked for one."""


class FailoverWorkload(Client):
    """A client that appends to one stream of a shard, without a producer and without retries."""

    world: Deployment

    def __init__(self, world: Deployment, number: int, random: Random, shard: int) -> None:
        super().__init__(world, number, random)
        self.timeout_s = 60.0  # The client must outlast the router, whose result is under test.
        self.path = world.path_on(shard, "routed")
        self._numbers = count()
        self._pipelines: list[dict[bytes, object]] = []
        """The result of each append by its body, in the order in which the router has received them."""

    async def run(self) -> None:
        await self.create()
        pipelines = []
        while not self.world.clients_stopped:
            await asyncio.sleep(0.1)
            is_requested = self.world.loop.now_s < self.world.pipeline_until_s
            if self.world.clients_enabled.is_set() and (
                is_requested or self.random.random() < IDLE_PIPELINE_PROBABILITY
            ):
                routers = [node for node in self.world.nodes if node.cluster is not self.world.cluster_of(self.path)]
                pipelines.append(asyncio.ensure_future(self.send_pipeline(self.random.choice(routers).serving)))
        await asyncio.gather(*pipelines)

    async def create(self) -> None:
        command = Create(self.path, TEXT, None, None, False, b"", None)
        await self.retry_until_response(lambda streams: streams.submit(command))

    async def send_pipeline(self, router: NodeProcess | None) -> list[object]:
        """Send several appends without waiting for their results, and return these."""
        if router is None:
            return []
        gap_s = self.random.choice((0.01, 0.1, 0.3))
        bodies = [b"%d\n" % next(self._numbers) for _ in range(self.random.randint(2, 5))]
        results = await asyncio.gather(*(self._append(body, router, n * gap_s) for n, body in enumerate(bodies)))
        self._pipelines.append(dict(zip(bodies, results, strict=True)))
        return results

    async def _append(self, body: bytes, router: NodeProcess, delay_s: float) -> object:
        command = Append(self.path, TEXT, body, False, None, None)
        sent_s = self.world.loop.now_s
        try:
            return await self.send_once(lambda streams: streams.submit(command), router, delay_s)
        except OutcomeUnknown as error:
            has_timed_out = self.world.loop.now_s - sent_s >= LIMITS.proposal_timeout_s
            if not (has_timed_out or router.stopping or "no longer has the session" in str(error)):
                self.world.violations.append(f"{router.node.name} did not resolve the append {body!r}: {error}")
            return error
        except (BrokenConnection, ClusterError) as error:
            return error

    async def finish(self) -> None:
        """Check that each append is stored at most once, in order, and as its result says."""
        page = await self.retry_until_response(lambda streams: streams.read(self.path, OffsetSentinel.START))
        assert isinstance(page, Page)
        assert page.up_to_date
        stored = page.content.splitlines(keepends=True)
        violations = [f"{body!r} is stored {copies} times" for body, copies in Counter(stored).items() if copies > 1]
        for pipeline in self._pipelines:
            order = [body for body in stored if body in pipeline]
            if order != [body for body in pipeline if body in order]:
                violations.append(f"a pipeline is stored in the order {order}")
            for body, result in pipeline.items():
                if isinstance(result, Appended):
                    if not (b"\n" + page.content[: result.next_offset.position]).endswith(b"\n" + body):
                        violations.append(f"{body!r} does not end at {result.next_offset}")
                elif body in order and not isinstance(result, OutcomeUnknown | BrokenConnection):
                    violations.append(f"{body!r} is stored, although its result is {result!r}")
        self.world.violations += [f"{self.path}: {violation}" for violation in violations]
