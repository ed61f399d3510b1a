"""Simulated HTTP client for webhook deliveries."""

import asyncio
import json
from typing import TYPE_CHECKING

from durable_streams_cluster.features.subscriptions.dispatcher import Answered

if TYPE_CHECKING:
    from tests.simulation.node import Life


class Hooks:
    """Webhook client that delivers every request to the subscription workload."""

    def __init__(self, life: "Life") -> None:
        self._world = life.node.world

    def may_ask(self, url: str) -> bool:
        return True

    def host_of(self, url: str) -> str:
        return url

    async def ask(self, url: str, headers: dict[str, str], body: bytes) -> Answered:
        loop, workshop = self._world.loop, self._world.workshop
        answer: asyncio.Future[Answered] = loop.create_future()

        def told(done: "asyncio.Task[Answered]") -> None:
            if answer.done() or done.cancelled():
                return
            if (error := done.exception()) is not None:
                answer.set_exception(error)
            else:
                answer.set_result(done.result())

        # The receiver runs outside the node's context, so it continues if the node crashes.
        begin = lambda: loop.create_task(workshop.receive(json.loads(body))).add_done_callback(told)  # noqa: E731
        loop.call_soon(begin, context=self._world.outside)
        return await answer
