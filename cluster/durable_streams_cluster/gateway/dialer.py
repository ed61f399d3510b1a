"""The gateway's end of the ``Link`` RPC."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

import grpc

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc.codec import decode_status
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.gateway.topology import TopologyWatcher, describe_connection_failure
from durable_streams_cluster.grpc_api.link import DEPLOYMENT_KEY, GrpcChannel
from durable_streams_proto.v1.streams_pb2 import LinkFrames

_CALL_ERRORS = (grpc.aio.AioRpcError, asyncio.InvalidStateError)
"""The errors of a call that has ended. gRPC raises the second one for a write after the end."""


class GrpcLinkDialer:
    """The dialer of the gRPC addresses of nodes. Any node serves a link for any shard."""

    def __init__(self, transport: GrpcTransport, topology: TopologyWatcher) -> None:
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
            await self._check_deployment(call, target)
        except BaseException:
            call.cancel()
            raise
        channel = GrpcChannel(call.read, partial(_write, call))
        task = asyncio.create_task(_carry(channel, target), name="link")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: call.cancel())
        return channel

    async def aclose(self) -> None:
        """End all calls."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _check_deployment(self, call: Any, target: str) -> None:
        try:
            deployment = dict(await call.initial_metadata() or ()).get(DEPLOYMENT_KEY)
            if deployment is None:
                await call.read()  # Raises the status of the rejected call.
        except grpc.aio.AioRpcError as error:
            raise ConnectionError(_describe(target, error)) from None
        if not self._topology.deployment:
            raise ConnectionError("no target has reported the topology yet")
        if deployment != self._topology.deployment:
            raise ConnectionError(f"belongs to deployment {deployment}, not to {self._topology.deployment}")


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
