"""The carrier of links between gateways and nodes: one ``Link`` call, which both ends use as a ``Channel``.

If the gateway can open a direct connection (``direct_link``), the link moves there without a pause. Each side, the
gateway first, sends an empty frame on the call and all later frames on the connection. A side starts to read the
connection only when it has received that empty frame, which preserves the order.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.grpc_api.direct_link import Offer
from durable_streams_cluster.routing.channel import MAX_FRAME_BYTES, Channel, Receiver
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_proto.v1 import streams_pb2 as pb

SHARD_KEY = "ds-shard"
"""Key of the request metadata of ``Link`` that names the shard."""
DEPLOYMENT_KEY = "ds-deployment"
"""Key of the initial metadata of ``Link`` that carries the node's deployment ID."""
DIALED_PORT_KEY = "ds-dialed-port"
"""Key of the request metadata of ``Link`` that asks for a direct connection, and names the port that was dialed."""
DIRECT_ADDRESS_KEY, DIRECT_TICKET_KEY = "ds-direct-address", "ds-direct-ticket"
"""Keys of the initial metadata of ``Link`` that offer a direct connection."""
MAX_BATCH_BYTES = 256 * KIB
"""Frames share a message up to this size, which a node accepts whatever its ``max-append-bytes``."""
CLOSE_TIMEOUT_S = 1.0
"""Time after which a closed channel drops the frames that the other end has not read."""
_MOVED = b""
"""The last frame that an end sends on the call if the link moves. No frame of the link protocol is empty."""

Read = Callable[[], Awaitable[object]]
"""Returns the next ``LinkFrames`` of a call. Any other value means end of input."""
Write = Callable[[pb.LinkFrames], Awaitable[None]]


class _DirectReceiver:
    """The receiver of a direct connection. It passes the frames on, and leaves the closure to ``GrpcChannel.run``."""

    def __init__(self, receiver: Receiver) -> None:
        self.on_frame = receiver.on_frame
        self.closure: asyncio.Queue[str] = asyncio.Queue()
        """Receives the reason when the connection closes."""
        self.on_closed = self.closure.put_nowait


class GrpcChannel:
    """A ``Channel`` on either end of a ``Link`` call. It carries frames only while :meth:`run` runs.

    A call takes one message at a time, and a message costs more than many small appends. The frames that are queued
    during a write therefore share the next message.
    """

    def __init__(self, read: Read, write: Write, offer: Offer | None = None) -> None:
        """Create the channel. ``offer`` is the direct connection that this end, a node, has offered."""
        self._read = read
        self._write = write
        self._offer = offer
        self._direct: Channel | None = None
        """The direct connection, once this end sends on it."""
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
        if self._is_closed:
            return
        if self._direct is not None:
            self._direct.send(frame)
        else:
            self._frames.append(frame)
            self._has_work.set()

    @property
    def is_direct(self) -> bool:
        """Whether this end sends on a direct connection."""
        return self._direct is not None

    def move_to(self, direct: Channel) -> None:
        """Send all further frames on a direct connection, and close it together with this channel."""
        if self._is_closed:
            direct.close()
        else:
            self.send(_MOVED)
            self._direct = direct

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
            reason = next(task for task in tasks if task.done()).result() or reason
        except TimeoutError:
            pass
        except Exception as error:
            reason = describe(error)
            raise
        finally:
            self._is_closed = True
            if self._direct is not None:
                self._direct.close()
            for task in tasks:
                task.cancel()
                task.add_done_callback(lambda done: done.cancelled() or done.exception())
            self._receiver.add_done_callback(lambda started: started.result().on_closed(reason))

    async def _receive_all(self) -> str | None:
        """Deliver frames until the input ends. Return the reason, or None if the call ended normally."""
        await asyncio.wait({self._receiver})
        on_frame = self._receiver.result().on_frame
        while isinstance(message := await self._read(), pb.LinkFrames):
            for frame in message.payload:
                if len(frame) > MAX_FRAME_BYTES:
                    return "protocol error: frame is too large"
                if frame == _MOVED:
                    return await self._receive_direct()
                on_frame(frame)
        return None

    async def _receive_direct(self) -> str:
        """Deliver the frames of the direct connection, and return the reason for its closure.

        This stops reading the call, whose final status could arrive before the last results on the connection.
        """
        if self._is_closed and self._direct is None:
            await asyncio.Event().wait()  # ``run`` returns when the last frames have been sent on the call.
        if self._offer is not None and self._offer.channel is not None:
            self.move_to(self._offer.channel)
        if self._direct is None:
            return "protocol error: the link has moved, but there is no direct connection"
        receiver = _DirectReceiver(self._receiver.result())
        self._direct.start(receiver)
        return await receiver.closure.get()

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
        self, server: LinkServer, streams: StreamService, read: Read, write: Write, offer: Offer | None
    ) -> None:
        self._channel = GrpcChannel(read, write, offer)
        self._link = server.accept(self._channel, streams)

    def end(self) -> None:
        """Ask the gateway to open a new call, and end this one once its writes have their results."""
        self._link.drain()

    async def run(self) -> None:
        """Serve the link until it closes."""
        try:
            await self._channel.run()
        finally:
            self._link.close("the call has ended")
