"""The ``WatchPrefix`` RPC, which reports the streams under a prefix."""

import asyncio
from collections.abc import Awaitable, Callable

from durable_streams_cluster.api.prefix_watch import (
    Interrupted,
    Listed,
    PrefixEvent,
    PrefixWatch,
    StreamChanged,
    StreamCreated,
    StreamDeleted,
)
from durable_streams_cluster.common.errors import ClusterError, ShuttingDown
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.grpc_api.codec import encode_head
from durable_streams_cluster.grpc_api.errors import encode_error
from durable_streams_cluster.grpc_api.follow import FollowRegistry
from durable_streams_proto.v1 import streams_pb2 as pb


class WatchPrefixCall:
    """The state of one ``WatchPrefix`` call."""

    def __init__(
        self, registry: FollowRegistry, watch: PrefixWatch, send: Callable[[pb.WatchPrefixResponse], Awaitable[None]]
    ) -> None:
        self._registry = registry
        self._watch = watch
        self._send = send
        self._send_lock = asyncio.Lock()
        """The shards emit concurrently, but gRPC allows one send at a time."""
        self._lifetime = asyncio.timeout(None)

    def end(self) -> None:
        """End the running call, so that its client resumes with a new one."""
        if not self._lifetime.expired():
            self._lifetime.reschedule(0)

    async def run(self) -> None:
        """Serve the call until it is ended. Raises BadRequest or ClusterError."""
        try:
            async with self._lifetime:
                await self._watch.run(self._emit)
        except TimeoutError:
            raise ShuttingDown("this node has ended the watch; resume on another node") from None

    async def _emit(self, event: PrefixEvent) -> None:
        response = _encode_event(event, self._registry.metrics.limit_registry)
        try:
            async with self._send_lock:
                is_sent = await self._registry.sender.send_with_timeout(response.ByteSize(), self._send(response))
        except ClusterError as error:  # The watch would treat it as the failure of a shard, and skip the event.
            raise ShuttingDown(str(error)) from None
        if not is_sent:
            raise ShuttingDown("the client is reading too slowly; resume with the known streams")


def _encode_event(event: PrefixEvent, registry: LimitRegistry) -> pb.WatchPrefixResponse:
    match event:
        case StreamCreated(info, is_from_listing):
            created = pb.CreatedStream(
                path=info.path, stream_id=info.stream_id, head=encode_head(info), is_from_listing=is_from_listing
            )
            return pb.WatchPrefixResponse(created=created)
        case StreamChanged(info):
            changed = pb.ChangedStream(path=info.path, stream_id=info.stream_id, head=encode_head(info))
            return pb.WatchPrefixResponse(changed=changed)
        case StreamDeleted(path):
            return pb.WatchPrefixResponse(deleted=path)
        case Listed():
            return pb.WatchPrefixResponse(listed=True)
        case Interrupted(error):
            return pb.WatchPrefixResponse(interrupted=encode_error(error, registry))
