"""The ``Write`` RPC. It submits a client's requests in arrival order and responds as their outcomes arrive."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

from durable_streams_cluster.api.future import Answer, Told
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Unauthenticated, Unavailable
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.codec import Reply, reply_of
from durable_streams_cluster.grpc_api.errors import Failed, broken, refused
from durable_streams_cluster.streams.commands import Command
from durable_streams_proto.v1 import streams_pb2 as pb

log = logging.getLogger(__name__)

DRAIN_TIMEOUT_S = 0.5
"""Grace period for further requests after the client is told to reconnect.

It must be shorter than ``server.SHUTDOWN_GRACE_S``, so that the last responses can still be sent at shutdown.
"""
MAX_UNANSWERED = 4096
"""Maximum number of unanswered requests per call. Above it, reading pauses until some are answered."""
MAX_REPLIES = 1000
"""Maximum number of responses in one message."""
SLICE = 100
"""Number of requests that are submitted before yielding to the event loop."""

Asked = pb.CreateRequest | pb.AppendRequest | pb.DeleteRequest


class CommandHandler(Protocol):
    """The part of ``StreamsHandlers`` that decodes requests and proposes commands."""

    async def decode(self, caller: Caller, request: Asked) -> Command:
        """Authorize and validate a request, and return its command. Raises BadRequest, Failed or ClusterError."""
        ...

    def submit(self, command: Command, traceparent: str) -> Answer:
        """Submit a command within the given trace and return the future of its outcome. Raises ClusterError."""
        ...


class WriteCall:
    """The state of one ``Write`` call."""

    def __init__(
        self, handler: CommandHandler, caller: Caller, send: Callable[[pb.WriteResponseBatch], Awaitable[None]]
    ) -> None:
        """Initialize the call. ``send`` blocks while flow control applies backpressure."""
        self._handler = handler
        self._caller = caller
        self._send = send
        self._replies: list[pb.WriteResponse] = []
        self._open = 0
        """The number of submitted requests that have no outcome yet."""
        self._begins = False
        """Whether a request is being decoded or submitted."""
        self._is_read = False
        """Whether the client has finished sending."""
        self._leaves = False
        """Whether submission has stopped. The client treats unanswered requests as not applied and resends them."""
        self._told_end: bool | None = None
        """Whether the ``draining`` notice has been sent. None if the call is not draining."""
        self._moved = asyncio.Event()
        """Set when there is something to send or the input has ended."""
        self._room = asyncio.Event()

    def end(self) -> None:
        """Tell the client to open a new call. Requests that it sends before it sees the notice are still accepted.

        If the server simply ended the call while the client was writing, gRPC would fail it on the client side.
        Requests in flight, and responses that the client had not read yet, would then have an unknown outcome.
        """
        if self._told_end is None:
            self._told_end = False
            self._moved.set()
            asyncio.get_running_loop().call_later(DRAIN_TIMEOUT_S, self._read_no_more)

    def _read_no_more(self) -> None:
        self._leaves = True
        self._room.set()
        self._moved.set()

    async def run(self, read: Callable[[], Awaitable[object]]) -> None:
        """Serve the call until the input ends or the call is drained, and every submitted request is answered."""
        async with asyncio.TaskGroup() as both:
            await self._read(read, both.create_task(self._answer()))

    async def _read(self, read: Callable[[], Awaitable[object]], answering: "asyncio.Task[None]") -> None:
        while not answering.done():
            reading = asyncio.ensure_future(read())
            try:
                await asyncio.wait({reading, answering}, return_when=asyncio.FIRST_COMPLETED)
                if not reading.done():
                    return
                batch = reading.result()  # Raises CancelledError if the client has disconnected.
            finally:
                reading.cancel()
            if not isinstance(batch, pb.WriteRequestBatch):
                self._is_read = True
                self._moved.set()
                return
            # Keep reading to the end, even after submission has stopped. A client that is cut off while sending cannot
            # know the outcome of any request that it has sent.
            await self._begin_all(batch.requests)

    async def _begin_all(self, requests: Sequence[pb.WriteRequest]) -> None:
        for count, request in enumerate(requests, 1):
            if self._leaves:
                return
            self._begins = True
            await self._begin(request)
            self._begins = False
            if count % SLICE == 0:
                await asyncio.sleep(0)
            while self._open + len(self._replies) > MAX_UNANSWERED and not self._leaves:
                self._room.clear()
                await self._room.wait()
        self._moved.set()

    async def _begin(self, request: pb.WriteRequest) -> None:
        try:
            command = await self._handler.decode(self._caller, _operation(request))
            answer = self._handler.submit(command, request.traceparent)
        except BadRequest as error:
            self._reply(request.request_id, broken(error))
        except Unauthenticated as error:
            # This call still carries its original token. If it is draining, the client may have a new one to retry
            # with.
            ends = self._told_end is not None
            self._reply(request.request_id, refused(Unavailable(f"{error}; retry on a new call") if ends else error))
        except ClusterError as error:
            self._reply(request.request_id, refused(error))
        except Failed as failed:
            self._reply(request.request_id, failed.error)
        else:
            self._open += 1
            answer.then(partial(self._told, request.request_id))

    def _told(self, number: int, told: Told) -> None:
        self._open -= 1
        if isinstance(told, ClusterError):
            self._reply(number, refused(told))
        elif isinstance(told, BadRequest):  # Validation was deferred until an earlier request completed.
            self._reply(number, broken(told))
        elif isinstance(told, Exception):
            log.error("write failed unexpectedly", exc_info=told)
            self._reply(number, refused(OutcomeUnknown("internal error; the write may or may not have been stored")))
        else:
            self._reply(number, reply_of(told))

    def _reply(self, number: int, reply: Reply) -> None:
        match reply:
            case pb.AppendResponse():
                made = pb.WriteResponse(request_id=number, append=reply)
            case pb.CreateResponse():
                made = pb.WriteResponse(request_id=number, create=reply)
            case pb.DeleteResponse():
                made = pb.WriteResponse(request_id=number, delete=reply)
            case pb.Error():
                made = pb.WriteResponse(request_id=number, error=reply)
        self._replies.append(made)
        self._moved.set()

    @property
    def _is_done(self) -> bool:
        return (self._is_read or self._leaves) and not (self._begins or self._open or self._replies)

    async def _answer(self) -> None:
        while not self._is_done:
            await self._moved.wait()
            self._moved.clear()
            while self._replies:  # Responses that arrive during a send are batched into the next message.
                replies, self._replies = self._replies[:MAX_REPLIES], self._replies[MAX_REPLIES:]
                await self._send(pb.WriteResponseBatch(responses=replies))
            self._room.set()
            if self._told_end is False:
                self._told_end = True
                await self._send(pb.WriteResponseBatch(draining=True))


def _operation(request: pb.WriteRequest) -> Asked:
    kind = request.WhichOneof("operation")
    if kind is None:
        raise BadRequest("operation", "is missing or not supported by this server")
    operation: Asked = getattr(request, kind)
    return operation
