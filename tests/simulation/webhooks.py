"""Simulated HTTP client for webhook deliveries."""

import asyncio
import json
from typing import TYPE_CHECKING

from durable_streams_cluster.egress.errors import UpstreamError
from durable_streams_cluster.features.subscriptions.dispatcher import WebhookResponse

if TYPE_CHECKING:
    from tests.simulation.node import NodeProcess


class SimWebhookClient:
    """Webhook client that delivers every request to the subscription workload."""

    def __init__(self, process: NodeProcess) -> None:
        self._world = process.node.world

    def is_allowed(self, url: str) -> bool:
        return True

    def normalized_host(self, url: str) -> str:
        return url

    async def post(self, url: str, headers: dict[str, str], body: bytes) -> WebhookResponse:
        loop = self._world.loop
        workload = self._world.subscription_workload
        if workload is None:
            raise UpstreamError("connection refused")
        response: asyncio.Future[WebhookResponse] = loop.create_future()

        def on_done(done: asyncio.Task[WebhookResponse]) -> None:
            if response.done() or done.cancelled():
                return
            if (error := done.exception()) is not None:
                response.set_exception(error)
            else:
                response.set_result(done.result())

        # The receiver runs outside the node's context, so it continues if the node crashes.
        deliver = lambda: loop.create_task(workload.receive(json.loads(body))).add_done_callback(on_done)  # noqa: E731
        loop.call_soon(deliver, context=self._world.external_context)
        return await response
