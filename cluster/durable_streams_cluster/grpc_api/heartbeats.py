"""The server's end of the heartbeats on long-lived calls. ``streams.proto`` defines the wire rule.

A proxy answers HTTP/2 pings itself, so only a message shows the client that this process still serves its call.
"""

import asyncio
import math
from typing import Any, Self

from google.protobuf.message import Message

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.grpc_api.auth import read_metadata
from durable_streams_cluster.grpc_api.runner import Context
from durable_streams_proto.v1 import streams_pb2 as pb

HEARTBEATS_KEY = "ds-heartbeats"
"""Key of the request metadata that asks for heartbeats, and of the initial metadata that confirms them."""
RESPONSE_BYTES_KEY = "ds-response-bytes"
"""Key of the initial metadata that announces the size of a large unary response."""
HEARTBEAT_INTERVAL_S = 10.0
MAX_UNANNOUNCED_BYTES = 256 * KIB
"""The size of a larger response is announced, because gRPC shows the client no progress within a message."""
MIN_RECEIVE_INTERVAL_S = 0.1
"""Minimum time between two heartbeats that are read from one call. No rate limit counts them."""


class HeartbeatCall:
    """A long-lived call that sends heartbeats if the client asks for them, and hides those of the client.

    Use it as a context manager, and call :meth:`accept` first. ``response_type`` is the class of the call's responses.
    """

    def __init__(self, context: Context, response_type: type[Message]) -> None:
        self._context = context
        self._response_type = response_type
        self._write_lock = asyncio.Lock()
        """gRPC allows one write at a time."""
        self._sender: asyncio.Task[None] | None = None
        self._next_receive_s = -math.inf

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._sender is not None:
            self._sender.cancel()
            self._sender = None  # The traceback of the cancelled task refers to this object.

    async def accept(self, *metadata: tuple[str, str]) -> None:
        """Send the initial metadata, and start the heartbeats if the client has asked for them."""
        if read_metadata(self._context, HEARTBEATS_KEY) is None:
            await self._context.send_initial_metadata(metadata)
            return
        await self._context.send_initial_metadata((*metadata, (HEARTBEATS_KEY, "1")))
        self._sender = asyncio.create_task(self._send_heartbeats(), name="heartbeats")
        self._sender.add_done_callback(retrieve_exception)  # A write fails only if the call has ended.

    async def read(self) -> Any:
        """Return the next request batch that is not a heartbeat, or ``grpc.aio.EOF``."""
        while True:
            batch = await self._context.read()
            if not isinstance(batch, pb.FollowRequestBatch | pb.WriteRequestBatch) or batch.requests:
                return batch
            del batch  # Its unknown fields may be large.
            now = asyncio.get_running_loop().time
            await asyncio.sleep(max(self._next_receive_s - now(), 0))
            self._next_receive_s = now() + MIN_RECEIVE_INTERVAL_S

    async def write(self, message: Message) -> None:
        """Send a message. If the client gets heartbeats, announce the size of a large batch of pages first."""
        async with self._write_lock:
            if self._sender is not None and isinstance(message, pb.FollowResponseBatch):
                size = message.ByteSize()
                if size > MAX_UNANNOUNCED_BYTES:
                    await self._context.write(pb.FollowResponseBatch(next_message_bytes=size))
            await self._context.write(message)

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
            await self.write(self._response_type())
