"""The carrier of links between gateways and nodes: one ``Link`` call, which both ends use as a ``Channel``."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.grpc_api.control_link import ControlHandlers
from durable_streams_cluster.routing.channel import MAX_FRAME_BYTES, Receiver
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.shard_service import ShardService
from durable_streams_proto.v1 import streams_pb2 as pb

SHARD_KEY = "ds-shard"
"""Key of the request metadata of ``Link`` that names the shard, or ``ANY_SHARD`` for a control link."""
DEPLOYMENT_KEY = "ds-deployment"
"""Metadata key of the deployment ID: the server's in initial metadata, and the expected one in a request."""
MAX_BATCH_BYTES = 256 * KIB
"""Frames share a message up to this size, which a node accepts whatever its ``max-append-bytes``."""
CLOSE_TIMEOUT_S = 1.0
"""Time after which a closed channel drops the frames that the other end has not read."""

Read = Callable[[], Awaitable[object]]
"""Returns the next ``LinkFrames`` of a call. Any other value means end of input."""
Write = Callable[[pb.LinkFrames], Awaitable[None]]


class GrpcChannel:
    """A ``Channel`` on either end of a ``Link`` call. It carries frames only while :meth:`run` runs.

    A call takes one message at a time, and a message costs more than many small appends. The frames that are queued
    during a write therefore share the next message.
    """

    def __init__(self, read: Read, write: Write) -> None:
        self._read = read
        self._write = write
        self._frames: deque[bytes] = deque()
        self._has_work = asyncio.Event()
        """Set when a frame is queued or the channel is closed."""
        self._receiver: asyncio.Future[Receiver] = asyncio.get_running_loop().create_future()
        self._close_timeout: asyncio.Timeout | None = None
        self._is_closed = False

    def start(self, receiver: Receiver) -> None:
        """Deliver the incoming frames to ``receiver``."""
        self._receiver.set_result(receiver)

    def send(self, frame: bytes) -> None:
        """Queue a frame. The link's window bounds the queue."""
        if not self._is_closed:
            self._frames.append(frame)
            self._has_work.set()

    def close(self) -> None:
        """End :meth:`run` after the queued frames, or after ``CLOSE_TIMEOUT_S``."""
        if not self._is_closed:
            self._is_closed = True
            self._has_work.set()
            if self._close_timeout is not None:
                self._close_timeout.reschedule(asyncio.get_running_loop().time() + CLOSE_TIMEOUT_S)

    async def run(self, describe: Callable[[Exception], str] = str) -> None:
        """Carry frames until either end closes the channel. The caller then ends the call.

        If ``read`` or ``write`` raises, the receiver gets ``describe(error)`` as the reason, and the error propagates.
        """
        reason = "the other end closed the call"
        tasks = [asyncio.create_task(self._receive_all()), asyncio.create_task(self._send_all())]
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S if self._is_closed else None) as self._close_timeout:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            next(task for task in tasks if task.done()).result()
        except TimeoutError:
            pass
        except Exception as error:
            reason = describe(error)
            raise
        finally:
            self._is_closed = True
            for task in tasks:
                task.cancel()
                task.add_done_callback(retrieve_exception)
            self._receiver.add_done_callback(lambda started: started.result().on_closed(reason))

    async def _receive_all(self) -> None:
        await asyncio.wait({self._receiver})
        on_frame = self._receiver.result().on_frame
        while isinstance(message := await self._read(), pb.LinkFrames):
            for frame in message.payload:
                if len(frame) > MAX_FRAME_BYTES:
                    return
                on_frame(frame)

    async def _send_all(self) -> None:
        frames = self._frames
        while frames or not self._is_closed:
            if not frames:
                self._has_work.clear()
                await self._has_work.wait()
                continue
            batch = [frames.popleft()]
            size = len(batch[0])
            while frames and (size := size + len(frames[0])) <= MAX_BATCH_BYTES:
                batch.append(frames.popleft())
            await self._write(pb.LinkFrames(payload=batch))


class LinkCall:
    """The node's end of one ``Link`` call."""

    def __init__(
        self, server: LinkServer, streams: ShardService, calls: ControlHandlers | None, read: Read, write: Write
    ) -> None:
        self._channel = GrpcChannel(read, write)
        self._calls = calls
        self._link = server.accept(self._channel, streams, calls)

    def end(self) -> None:
        """Ask the gateway to open a new call, and end this one once its writes and calls have their results."""
        self._link.drain()
        if self._calls is not None:
            # A drained link that has calls does not close by itself, but the gateway's credentials may have expired.
            call_later = asyncio.get_running_loop().call_later
            self._calls.stop(lambda: call_later(CLOSE_TIMEOUT_S, self._link.close, "the link has drained"))

    async def run(self) -> None:
        """Serve the link until it closes."""
        try:
            await self._channel.run()
        finally:
            self._link.close("the call has ended")
