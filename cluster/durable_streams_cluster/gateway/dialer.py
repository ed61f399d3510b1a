"""The gateway's end of the ``Link`` RPC."""

import asyncio
import logging
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import grpc

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc.codec import decode_status
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.transport.tls import Tls
from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.gateway.errors import describe_connection_failure
from durable_streams_cluster.gateway.topology import TopologyWatcher
from durable_streams_cluster.grpc_api.direct_link import dial_direct
from durable_streams_cluster.grpc_api.link import DEPLOYMENT_KEY, DIRECT_ADDRESS_KEY, DIRECT_TICKET_KEY, GrpcChannel
from durable_streams_cluster.telemetry.metrics import Metric, gauge
from durable_streams_proto.v1.streams_pb2 import LinkFrames

log = logging.getLogger(__name__)

DIRECT_RETRY_DELAYS_S = (0.0, 1.0, 10.0)
"""The delay before each attempt to open a link's direct connection. Meanwhile, the call carries the link."""
_CALL_ERRORS = (grpc.aio.AioRpcError, asyncio.InvalidStateError)
"""The errors of a call that has ended. gRPC raises the second one for a write after the end."""


class GrpcLinkDialer:
    """The dialer of the gRPC addresses of nodes. Any node serves a link for any shard."""

    def __init__(self, transport: GrpcTransport, topology: TopologyWatcher, tls: Tls | None = None) -> None:
        """Create the dialer. ``tls`` must be the settings of ``transport``."""
        self._tls = tls
        self._channels: set[GrpcChannel] = set()
        self._transport = transport
        self._topology = topology
        self._tasks: set[asyncio.Task[None]] = set()

    async def __call__(self, shard: int, address: str) -> GrpcChannel:
        """Open a call, and verify that it has reached the deployment of the targets. Raises ConnectionError."""
        target = self._topology.resolve(address)
        try:
            call = self._transport.link(target, shard)
        except DurableStreamError as error:
            raise ConnectionError(describe_connection_failure(error)) from error
        try:
            metadata = await self._complete_handshake(call, target)
        except BaseException:
            call.cancel()
            raise
        channel = GrpcChannel(call.read, partial(_write, call))
        self._channels.add(channel)
        carrying = self._start_task(_carry(channel, target), "link")
        carrying.add_done_callback(lambda _: call.cancel())
        carrying.add_done_callback(lambda _: self._channels.discard(channel))
        if DIRECT_ADDRESS_KEY in metadata:
            move = self._move_to_direct(channel, metadata[DIRECT_ADDRESS_KEY], metadata[DIRECT_TICKET_KEY])
            moving = self._start_task(move, "direct-link")
            carrying.add_done_callback(lambda _: moving.cancel())
        return channel

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the number of links on each carrier."""
        direct = sum(channel.is_direct for channel in self._channels)
        counts = {"direct": direct, "grpc": len(self._channels) - direct}
        yield gauge(
            "upstream_links", "Open links to nodes, by carrier (direct, or the slower grpc).", counts, "carrier"
        )

    async def aclose(self) -> None:
        """End all calls."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start_task(self, coroutine: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _move_to_direct(self, channel: GrpcChannel, address: str, ticket: str) -> None:
        fields = {"address": address, "hint": "set the nodes' direct-link to a port that gateways can reach, or to off"}
        for delay_s in DIRECT_RETRY_DELAYS_S:
            await asyncio.sleep(delay_s)
            try:
                # Loading the files for each connection picks up rotated certificates.
                context = await asyncio.to_thread(self._tls.for_http) if self._tls is not None else None
                channel.move_to(await dial_direct(parse_address(address), ticket, context))
            except (OSError, ValueError) as error:
                fields["error"] = str(error) or "timed out"
            else:
                return
        log.warning("failed to open a direct link; using gRPC, which costs more CPU", extra={"fields": fields})

    async def _complete_handshake(self, call: Any, target: str) -> dict[str, str]:
        """Return the call's initial metadata, after verifying the deployment."""
        try:
            metadata: dict[str, str] = dict(await call.initial_metadata() or ())
            deployment = metadata.get(DEPLOYMENT_KEY)
            if deployment is None:
                await call.read()  # Raises the status of the rejected call.
        except grpc.aio.AioRpcError as error:
            raise ConnectionError(_describe(target, error)) from None
        if not self._topology.deployment:
            raise ConnectionError("no target has reported the topology yet")
        if deployment != self._topology.deployment:
            raise ConnectionError(f"belongs to deployment {deployment}, not to {self._topology.deployment}")
        return metadata


async def _write(call: Any, frames: LinkFrames) -> None:
    # Only the read side reports the end of the call, after it has delivered the results that have already arrived.
    with suppress(*_CALL_ERRORS):
        await call.write(frames)


async def _carry(channel: GrpcChannel, target: str) -> None:
    with suppress(*_CALL_ERRORS):
        await channel.run(partial(_describe, target))


def _describe(target: str, error: Exception) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        # The callers name the address, and this was the only node that the call tried.
        cause = describe_connection_failure(decode_status(target, error))
        return cause.removeprefix(f"no node responded; last tried {target}: ")
    return str(error)
