"""The gateway's control link, which carries its admin, broadcast and subscription calls to any one node.

It is separate from the links to the shards because it must work while no shard has a leader: that is when an operator
needs the status.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing
from functools import partial

from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.common.errors import (
    ClusterError,
    Forbidden,
    OutcomeUnknown,
    ShuttingDown,
    Unauthenticated,
    Unavailable,
)
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.gateway.topology import TOKEN_REJECTED
from durable_streams_cluster.routing.broadcast_relay import GATEWAY_QUEUE_BYTES, LISTEN, PUBLISH, Outbox
from durable_streams_cluster.routing.channel import Dialer
from durable_streams_cluster.routing.messages import ANY_SHARD
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.broadcast import Broadcaster

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 3
"""Maximum number of times that a call is sent."""
RETRY_DELAY_S = 0.1
"""Delay before a call is sent again. A node that stops drains its links within this time."""


class ControlClient:
    """The ``ControlCalls`` of a gateway. It prefers a node that knows a leader, and connects on first use."""

    def __init__(self, nodes: Callable[[], Sequence[str]], dial: Dialer, limits: Limits, metrics: Metrics) -> None:
        self._client = ShardClient(ANY_SHARD, nodes, dial, limits, metrics, is_only_shard=True, cache_bytes=0)

    async def call[Request, Response](
        self,
        method: Method[Request, Response],
        request: Request,
        *,
        timeout_s: float,
        may_repeat: bool = False,
        is_rejection: Callable[[Response], bool] = lambda _: False,
    ) -> Response:
        """Call a method. See ``ControlCalls.call`` for the arguments and the errors."""
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + timeout_s
        attempts = 0
        lost: OutcomeUnknown | None = None
        while True:
            attempts += 1
            try:
                response = await self._client.call(method, request, timeout_s=deadline_s - now_s())
            except (Forbidden, Unauthenticated) as error:  # The gateway's client is not at fault.
                raise lost or Unavailable(f"{TOKEN_REJECTED}: {error}; nothing was stored") from None
            except ClusterError as error:
                lost = error if isinstance(error, OutcomeUnknown) else lost
                is_safe = isinstance(error, ShuttingDown) or (may_repeat and error is lost)
                if not is_safe or attempts == MAX_ATTEMPTS or now_s() + RETRY_DELAY_S >= deadline_s:
                    raise lost or error from None  # A later error says nothing about an earlier attempt.
            else:
                if lost is not None and is_rejection(response):
                    raise lost
                return response
            await asyncio.sleep(RETRY_DELAY_S)

    async def query[Request, Response](
        self, method: Method[Request, Response], request: Request, *, timeout_s: float
    ) -> Response:
        """Call a method that changes nothing. It is repeated, and never raises ``OutcomeUnknown``."""
        try:
            return await self.call(method, request, timeout_s=timeout_s, may_repeat=True)
        except OutcomeUnknown as error:
            raise Unavailable(f"no node responded: {error}") from error

    async def exchange_broadcasts(self, broadcaster: Broadcaster) -> None:
        """Connect the gateway's broadcaster to that of the node, until cancelled."""
        outbox = Outbox(GATEWAY_QUEUE_BYTES)
        broadcaster.subscribe(self, outbox.add)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(outbox.send_all(partial(self.call, PUBLISH)))
            while True:
                try:
                    async with aclosing(self._client.stream(LISTEN, True)) as batches:
                        async for batch in batches:
                            for topic, payload in batch:
                                broadcaster.publish(self, topic, payload)
                except ClusterError as error:
                    log.debug("broadcast call failed; will reconnect", extra={"fields": {"error": str(error)}})
                await asyncio.sleep(RETRY_DELAY_S)

    async def aclose(self) -> None:
        """Close the link, and fail the calls in flight."""
        await self._client.aclose()
