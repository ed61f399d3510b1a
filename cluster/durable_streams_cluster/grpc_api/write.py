"""Write: what one client sends on one call, begun in the order in which it came, and answered as outcomes come."""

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

LEAVE_S = 0.5
"""A client that was told to leave has left by then, or nothing more of it is read. Shorter than the time that a node
has at its end for answers to leave (``server.SHUTDOWN_GRACE_S``)."""
MAX_OPEN = 4096
"""Requests of one call that are not answered; more are read when some are."""
MAX_REPLIES = 1000
"""In one message."""
SLICE = 100
"""Requests that are begun before the loop gets its turn."""

Asked = pb.CreateRequest | pb.AppendRequest | pb.DeleteRequest


class CommandHandler(Protocol):
    """The part of ``StreamsHandlers`` that decodes requests and proposes commands."""

    async def command(self, caller: Caller, request: Asked) -> Command:
        """What is asked for. Raises BadRequest, Failed, ClusterError."""
        ...

    def begin(self, command: Command, traceparent: str) -> Answer:
        """Let it happen, as part of the trace that is named, if one is. Raises ClusterError."""
        ...


class WriteCall:
    """The state of one ``Write`` call."""

    def __init__(
        self, handler: CommandHandler, caller: Caller, send: Callable[[pb.WriteResponseBatch], Awaitable[None]]
    ) -> None:
        """``send`` returns when there is room for the next."""
        self._handler = handler
        self._caller = caller
        self._send = send
        self._replies: list[pb.WriteResponse] = []
        self._open = 0
        """Requests that were begun, and have no outcome yet."""
        self._begins = False
        """One is being begun."""
        self._is_read = False
        """No more requests come."""
        self._leaves = False
        """None is begun any more. What is not answered in the end the client takes for never taken, and sends again."""
        self._told_end: bool | None = None
        """Whether the client has been told that this call ends; None: it does not."""
        self._moved = asyncio.Event()
        """There is something to send, or nothing more to read."""
        self._room = asyncio.Event()

    def end(self) -> None:
        """Tell the client to begin another call. What it sends until it knows is taken.

        If a call just ended while its client writes, grpc would fail it there: what was on its way, and what was
        answered and not yet read, would be of unknown outcome.
        """
        if self._told_end is None:
            self._told_end = False
            self._moved.set()
            asyncio.get_running_loop().call_later(LEAVE_S, self._read_no_more)

    def _read_no_more(self) -> None:
        self._leaves = True
        self._room.set()
        self._moved.set()

    async def run(self, read: Callable[[], Awaitable[object]]) -> None:
        """Return when the client has sent all, or ``end`` was called, and everything that was begun is answered."""
        async with asyncio.TaskGroup() as both:
            await self._read(read, both.create_task(self._answer()))

    async def _read(self, read: Callable[[], Awaitable[object]], answering: "asyncio.Task[None]") -> None:
        while not answering.done():
            reading = asyncio.ensure_future(read())
            try:
                await asyncio.wait({reading, answering}, return_when=asyncio.FIRST_COMPLETED)
                if not reading.done():
                    return
                batch = reading.result()  # It raises CancelledError: the client is gone.
            finally:
                reading.cancel()
            if not isinstance(batch, pb.WriteRequestBatch):
                self._is_read = True
                self._moved.set()
                return
            # To its end, also when nothing of it is begun any more: were the client cut off while it sends, it would
            # not know what became of all that it has sent.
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
            while self._open + len(self._replies) > MAX_OPEN and not self._leaves:
                self._room.clear()
                await self._room.wait()
        self._moved.set()

    async def _begin(self, request: pb.WriteRequest) -> None:
        try:
            command = await self._handler.command(self._caller, _operation(request))
            answer = self._handler.begin(command, request.traceparent)
        except BadRequest as error:
            self._reply(request.request_id, broken(error))
        except Unauthenticated as error:
            # A client that has another token by now shows it on its next call; this one is what it began with.
            ends = self._told_end is not None
            self._reply(request.request_id, refused(Unavailable(f"{error}: begin another call") if ends else error))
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
        elif isinstance(told, BadRequest):  # Of what had to wait for another request first.
            self._reply(number, broken(told))
        elif isinstance(told, Exception):
            log.error("a write failed", exc_info=told)
            self._reply(number, refused(OutcomeUnknown("this node failed; it may or may not be stored")))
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
            while self._replies:  # What comes while these leave leaves together.
                replies, self._replies = self._replies[:MAX_REPLIES], self._replies[MAX_REPLIES:]
                await self._send(pb.WriteResponseBatch(responses=replies))
            self._room.set()
            if self._told_end is False:
                self._told_end = True
                await self._send(pb.WriteResponseBatch(draining=True))


def _operation(request: pb.WriteRequest) -> Asked:
    kind = request.WhichOneof("operation")
    if kind is None:
        raise BadRequest("operation", "is none that this server knows")
    operation: Asked = getattr(request, kind)
    return operation
