"""Live reads, multiplexed on one ``Follow`` call per shard and node.

The client always reads from the call, so a slow consumer delays no other. Flow control is per read instead: the node
sends at most ``WINDOW_BYTES`` plus one page that the consumer has not taken.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count

import grpc

from durable_streams_client import errors
from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.deployment import DEPLOYMENT_KEY
from durable_streams_client.transport.grpc import codec
from durable_streams_client.transport.grpc.liveness import HeartbeatCall
from durable_streams_client.transport.grpc.routing import MetadataProvider, Routes, RoutingTable, StubFactory
from durable_streams_client.transport.live_read import LiveRead
from durable_streams_client.types import UNBOUNDED, Offset, Page, ReadBounds
from durable_streams_proto.v1 import streams_pb2 as pb

WINDOW_BYTES = 1024 * 1024
BATCH_BYTES = 32 * 1024
"""A batch of requests is full at this size. The last request may exceed it, but not any node's message limit."""
MAX_REQUEST_BYTES = 16 * 1024
"""Maximum size of a request. The client rejects a larger one, because an oversized batch would fail the whole call."""
MAX_READS_PER_CALL = 10_000
"""The node's limit. One followed prefix can have this many reads, so further reads get a new call."""
YIELD_INTERVAL = 256
"""The number of responses that are handled before yielding to the event loop."""
MAX_READS_KEY = "ds-max-reads"
"""A key of the initial metadata. It is present only if the node has accepted the call."""


class Follower:
    """The live reads of one client."""

    def __init__(self, table: RoutingTable, stub: StubFactory, metadata: MetadataProvider) -> None:
        self._table = table
        self._stub = stub
        self._metadata = metadata
        self._calls: dict[object, _Call] = {}
        """The call for new reads, by routes, target and metadata. A read never starts with an outdated token."""
        self._running: dict[asyncio.Task[None], _Call] = {}

    def follow(self, path: str, offset: Offset, max_bytes: int, bounds: ReadBounds = UNBOUNDED) -> LiveRead:
        """Return a live read, which starts with the first wait for a page.

        Its iteration raises:
            BadRequestError: The path or the offset is far too long.
            ClientClosedError: The client is closed.
            UnavailableError: The call has ended, or the token provider failed.
            DurableStreamError: The node has rejected the read.
        """
        return _MovingRead(partial(self._start, path, max_bytes, bounds), partial(self._should_move, path), offset)

    def _start(self, path: str, max_bytes: int, bounds: ReadBounds, offset: Offset, inbox: _Inbox) -> _Read:
        start = pb.FollowStart(
            path=path,
            offset=offset,
            max_bytes=max_bytes,
            window_bytes=bounds.window_bytes or WINDOW_BYTES,
            tail=bounds.tail,
            since_ms=bounds.since_ms,
            limit=bounds.limit,
        )
        if start.ByteSize() > MAX_REQUEST_BYTES:
            if len(offset) > len(path):
                raise errors.BadRequestError("offset is too long", "offset")
            raise errors.BadRequestError("path is too long", "path", "path_too_long")
        routes = self._table.routes_for(path)
        key = _, target, metadata = routes, routes.choose(loop_time()), self._metadata()
        call = self._calls.get(key)
        if call is None or call.has_ended or call.is_full:
            rpc = HeartbeatCall[pb.FollowResponseBatch](
                routes.endpoint(target), self._stub(target).Follow, metadata, pb.FollowRequestBatch
            )
            call = self._calls[key] = _Call(routes, target, rpc)
            self._running[call.task] = call
            call.task.add_done_callback(partial(self._forget, key))
        return call.start(start, inbox)

    def _should_move(self, path: str, read: _Read) -> bool:
        if self._table.slots.shard_count == 1:
            return False
        return self._table.routes_for(path).has_better_reader(read.target, loop_time())

    def retire_calls(self) -> None:
        """Start later reads on new calls. Open reads continue."""
        self._calls.clear()

    async def aclose(self) -> None:
        """Fail all reads with ``ClientClosedError``."""
        for call in self._running.values():
            call.end(partial(errors.ClientClosedError, "this client was closed"))
        if self._running:
            await asyncio.wait(self._running)

    def _forget(self, key: object, task: asyncio.Task[None]) -> None:
        if self._running.pop(task) is self._calls.get(key):
            del self._calls[key]


class _Inbox:
    """The responses to one live read that the consumer has not taken.

    Attributes:
        items: The pages, which an error may follow.
        has_ended: Whether no further item will arrive.
        changed: Set when an item arrives or the read ends.
    """

    __slots__ = ("changed", "has_ended", "items")

    def __init__(self) -> None:
        self.items: deque[Page | Exception] = deque()
        self.has_ended = False
        self.changed = asyncio.Event()

    def put(self, item: Page | Exception) -> None:
        self.items.append(item)
        self.has_ended = not isinstance(item, Page) or item.closed
        self.changed.set()

    def end(self) -> None:
        self.has_ended = True
        self.changed.set()


class _MovingRead(LiveRead):
    """A live read that moves to the stream's shard between two pages if that saves a hop."""

    def __init__(
        self, start: Callable[[Offset, _Inbox], _Read], should_move: Callable[[_Read], bool], offset: Offset
    ) -> None:
        self._start = start
        self._should_move = should_move
        self._offset = offset
        self._inbox = _Inbox()
        self._read: _Read | None = None

    async def __anext__(self) -> Page:
        inbox = self._inbox
        if inbox.items:
            await asyncio.sleep(0)
        while not inbox.items:
            if inbox.has_ended:
                raise StopAsyncIteration
            if self._read is None:
                self._read = self._start(self._offset, inbox)
            inbox.changed.clear()
            await inbox.changed.wait()
        item = inbox.items.popleft()
        if not isinstance(item, Page):
            raise item
        if self._read is not None and not inbox.items and not inbox.has_ended:
            self._read.return_credit()
            if self._should_move(self._read):
                self._read.cancel()
                self._read = None
                self._offset = item.next_offset
                inbox.changed.set()  # Another task that waits must start the next read.
        return item

    def abandon(self) -> None:
        if self._read is not None:
            self._read.cancel()
            self._read = None
        while len(self._inbox.items) > 1:
            self._inbox.items.pop()
        self._inbox.end()

    async def aclose(self) -> None:
        self.abandon()
        self._inbox.items.clear()
        await asyncio.sleep(0)  # Let a waiting task observe the end.

    def __del__(self) -> None:
        if self._read is not None and not self._inbox.has_ended:
            self._read.cancel_threadsafe()


class _Read:
    """The handle of one live read on one call.

    Attributes:
        inbox: The destination of the responses.
        received_bytes: The cost of the received pages that has not been returned as credit.
    """

    __slots__ = ("_call", "_id", "_window_bytes", "inbox", "received_bytes")

    def __init__(self, call: _Call, read_id: int, window_bytes: int, inbox: _Inbox) -> None:
        self._call = call
        self._id = read_id
        self._window_bytes = window_bytes
        self.inbox = inbox
        self.received_bytes = 0

    @property
    def target(self) -> str:
        """The node that serves the read."""
        return self._call.target

    def return_credit(self) -> None:
        """Return credit in steps of at least half a window. The consumer must have taken all received pages."""
        if self.received_bytes >= self._window_bytes // 2:
            self._call.send(pb.FollowRequest(read_id=self._id, credit_bytes=self.received_bytes))
            self.received_bytes = 0

    def cancel(self) -> None:
        """End the read, unless it has ended."""
        if self._call.remove(self._id):
            self._call.send(pb.FollowRequest(read_id=self._id, cancel=True))

    def cancel_threadsafe(self) -> None:
        """Schedule ``cancel`` from any thread."""
        with suppress(RuntimeError):  # The loop is closed.
            self._call.task.get_loop().call_soon_threadsafe(self.cancel)


class _Call:
    """One ``Follow`` call. It ends with its last read."""

    def __init__(self, routes: Routes, target: str, rpc: HeartbeatCall[pb.FollowResponseBatch]) -> None:
        self._routes = routes
        self.target = target
        self._rpc = rpc
        self._reads: dict[int, _Read] = {}
        self._unanswered_ids: set[int] = set()
        """The reads that await their first page, which the node sends at once."""
        self._read_ids = count(1)
        self._requests: deque[pb.FollowRequest] = deque()
        self._has_requests = asyncio.Event()
        self.has_ended = False
        self.task = asyncio.get_running_loop().create_task(self._run(), name="durable-streams-follow")

    @property
    def is_full(self) -> bool:
        return len(self._reads) >= MAX_READS_PER_CALL

    def start(self, start: pb.FollowStart, inbox: _Inbox) -> _Read:
        read_id = next(self._read_ids)
        read = self._reads[read_id] = _Read(self, read_id, start.window_bytes, inbox)
        self._unanswered_ids.add(read_id)
        self.send(pb.FollowRequest(read_id=read_id, start=start))
        return read

    def send(self, request: pb.FollowRequest) -> None:
        self._requests.append(request)
        self._has_requests.set()

    def remove(self, read_id: int) -> bool:
        """Remove a read, and return whether it was open."""
        self._unanswered_ids.discard(read_id)
        was_open = self._reads.pop(read_id, None) is not None
        if was_open and not self._reads:
            self._stop()
        return was_open

    def end(self, create_error: Callable[[], Exception]) -> None:
        """End the call, and fail each read with an exception of its own."""
        self._stop()
        while self._reads:
            self._reads.popitem()[1].inbox.put(create_error())

    def _stop(self) -> None:
        self.has_ended = True
        self._rpc.cancel()
        self.task.cancel()

    async def _run(self) -> None:
        create_error: Callable[[], Exception] = partial(errors.UnavailableError, f"{self.target} ended the call")
        try:
            async with self._routes.interrupt_if_stale(self.target):
                await self._exchange()
        except grpc.aio.AioRpcError as error:
            create_error = partial(self._routes.endpoint(self.target).decode_status, error)
            self._mark_if_unavailable(create_error())
        except errors.UnavailableError as error:  # The node is stale.
            create_error = partial(errors.UnavailableError, str(error))
        finally:
            self.end(create_error)

    async def _exchange(self) -> None:
        # Write only after the node has accepted the call. A failed write would hide the reason for a rejection.
        metadata = await self._rpc.initial_metadata()
        if MAX_READS_KEY not in metadata:
            await self._rpc.read()  # Raises the call's status.
            return
        if not self._routes.pin.accept(metadata.get(DEPLOYMENT_KEY, "")):
            return  # The call began before the client was pinned. The next one carries the pin.
        sender = asyncio.create_task(self._send_all())
        # Mark a send failure as retrieved. The next read reports it.
        sender.add_done_callback(discard_exception)
        try:
            while (batch := await self._rpc.read(expects_page=bool(self._unanswered_ids))) is not None:
                await self._dispatch(batch)
                del batch  # Do not hold the pages in memory while waiting for the next ones.
        finally:
            sender.cancel()

    async def _send_all(self) -> None:
        while True:
            await self._has_requests.wait()
            self._has_requests.clear()
            while self._requests:
                await self._rpc.write(self._take_batch())

    def _take_batch(self) -> pb.FollowRequestBatch:
        batch = pb.FollowRequestBatch()
        size = 0
        while self._requests and size < BATCH_BYTES:
            request = self._requests.popleft()
            batch.requests.append(request)
            size += request.ByteSize() + 2  # With its tag and length.
        return batch

    async def _dispatch(self, batch: pb.FollowResponseBatch) -> None:
        self._routes.mark_healthy(self.target)
        for index, response in enumerate(batch.responses, 1):
            read_id = response.read_id
            if (read := self._reads.get(read_id)) is not None:  # Otherwise it was cancelled.
                self._deliver(read_id, read, response)
            if index % YIELD_INTERVAL == 0:
                await asyncio.sleep(0)

    def _deliver(self, read_id: int, read: _Read, response: pb.FollowResponse) -> None:
        if not response.HasField("page"):
            error = codec.decode_error(response.error)
            self._mark_if_unavailable(error)
            self.remove(read_id)
            read.inbox.put(error)
            return
        self._unanswered_ids.discard(read_id)
        page = codec.decode_page(response.page)
        read.inbox.put(page)
        read.received_bytes += response.cost_bytes
        if page.closed:
            self.remove(read_id)

    def _mark_if_unavailable(self, error: Exception) -> None:
        if isinstance(error, errors.UnavailableError):
            self._routes.mark_failed(self.target, loop_time())
