"""Execution of a link's requests other than writes. Each request runs in a task, and ends with one reply."""

import asyncio
from collections.abc import Callable
from functools import partial

from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded, ShuttingDown, Unavailable
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.routing.link_calls import CallExecutor
from durable_streams_cluster.routing.link_follow import follow_stream
from durable_streams_cluster.routing.link_replies import ReplyThrottle, check_size, to_reportable
from durable_streams_cluster.routing.messages import (
    Call,
    Follow,
    Head,
    ListStreams,
    Read,
    ReadLastStreamId,
    Request,
    ResolveWrites,
    WaitForChanges,
    encode_reply,
)
from durable_streams_cluster.routing.shard_service import ShardService

MAX_REQUESTS = 40_000
"""Maximum number of open live reads on a link. The same limit applies separately to its other reads and calls.

Live reads stay open, so under a shared limit they could exclude all other requests. Admission control bounds writes.
"""
MAX_SMALL_REPLY_BYTES = 16 * MIB
"""Maximum size of the small replies that are queued on a link. Above it, the node closes the link.

Closing a link interrupts all of its requests, so the node applies backpressure from half of this limit. It
rejects the reads that have small replies. It delays the reply to a call instead, because it may have had an effect.
"""


class RequestExecutor:
    """The owner of one link's open requests."""

    def __init__(
        self,
        streams: ShardService,
        calls: CallExecutor,
        throttle: ReplyThrottle,
        registry: LimitRegistry,
        drain: Callable[[], None],
    ) -> None:
        """Create the executor. It calls ``drain`` if a read fails because the node is shutting down."""
        self._link = throttle.link
        self._streams = streams
        self._calls = calls
        self._throttle = throttle
        self._drain = drain
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._live_reads = FairCapacity(Limit.LINK_LIVE_READS, MAX_REQUESTS, registry)
        self._other_requests = FairCapacity(Limit.LINK_REQUESTS, MAX_REQUESTS, registry)

    def start(self, request: Request) -> None:
        """Start a task for the request, or reject it if the link or its principal has too many open requests."""
        capacity = self._live_reads if isinstance(request, Follow | WaitForChanges) else self._other_requests

        def on_done(_: object) -> None:
            del self._tasks[request.id]
            capacity.release(request.principal)

        if request.id in self._tasks:
            self._link.close(f"protocol error: request {request.id} is still open")
            return
        try:
            capacity.reserve(request.principal)
        except Overloaded as error:
            self._link.send_urgent(encode_reply(request.id, error))
        else:
            task = self._tasks[request.id] = asyncio.create_task(self._serve(request))
            task.add_done_callback(on_done)

    def cancel(self, request_id: int) -> None:
        """Cancel a request if it is still open. The client receives no reply."""
        if (task := self._tasks.get(request_id)) is not None:
            task.cancel()

    def cancel_all(self) -> None:
        """Cancel all open requests."""
        for task in self._tasks.values():
            task.cancel()

    async def wait_ended(self) -> None:
        """Wait until the open requests have ended."""
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    async def _serve(self, request: Request) -> None:
        current_principal.set(request.principal)
        try:
            reply = await self._execute(request)
        except Exception as error:
            is_call = isinstance(request, Call)
            if isinstance(error, ShuttingDown) and not is_call:
                self._drain()  # The client repeats the request on its next link.
                return
            error_type = OutcomeUnknown if is_call else Unavailable
            internal_error = error_type("internal error in the node")
            reply = encode_reply(request.id, to_reportable(error, internal_error))
        self._link.send(reply, request.id)
        if self._link.small_backlog_bytes > MAX_SMALL_REPLY_BYTES:
            self._link.close("the client does not read its replies")

    async def _execute(self, request: Request) -> bytes:
        """Execute a request, and return its reply once the link has capacity for it."""
        streams = self._streams
        result: object
        match request:
            case Read():
                read = partial(streams.read, request.path, request.start, limit=request.limit)
                result = await self._throttle.read_when_sendable(request.id, read, request.max_bytes)
                return encode_reply(request.id, result)
            case Head():
                result = await streams.head(request.path)
            case ListStreams():
                result = await streams.list_streams(
                    request.prefix, request.after, request.limit, request.forks_of, descending=request.descending
                )
            case ReadLastStreamId():
                result = await streams.read_last_stream_id(request.path)
            case WaitForChanges():
                (shard,) = streams.prefix_shards(request.prefix)
                result = await shard.wait_for_changes(request.after)
            case ResolveWrites():
                # The client's writes wait for this reply, so it is exempt from backpressure.
                return encode_reply(request.id, await streams.close_session(request.command))
            case Follow():
                result = await follow_stream(request, streams, self._throttle)
            case Call():
                result = await self._calls.execute(request)
        reply = encode_reply(request.id, result)
        if isinstance(request, ListStreams | WaitForChanges):
            self._throttle.budget.check(len(reply))
        check_size(reply)
        if self._link.small_backlog_bytes > MAX_SMALL_REPLY_BYTES // 2 and not isinstance(request, Follow):
            if not isinstance(request, Call):
                raise Overloaded(Limit.LINK_REPLY_BYTES)
            await self._throttle.wait_for_capacity(len(reply), request.id)
        return reply
