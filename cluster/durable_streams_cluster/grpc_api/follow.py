"""The ``Follow`` RPC, which multiplexes a client's live reads on one call.

Each read has a ``LiveCursor``, which pushes new pages at the tail into the call's next message. When the cursor becomes
stale, the read waits in one of the call's two queues for a read from the store. One queue serves the reads at the
tail, and the other those that are catching up. Each has its own limit on unsent bytes, so neither can starve the other.

A read that has used up its credit holds no data. It continues from its offset when the client returns credit.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from durable_streams_cluster.api.interface import Page, ReadRejected, StreamService
from durable_streams_cluster.api.live_cursor import LiveCursor
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL, Principal
from durable_streams_cluster.auth.revocation import GRACE_PERIOD_S, RECONNECT_JITTER_S
from durable_streams_cluster.common.errors import ClusterError, Overloaded, ShuttingDown
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import MAX_ANONYMOUS_READS, MAX_READS_PER_NODE, MIB
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.codec import decode_read_limit, decode_read_start, encode_page_fields
from durable_streams_cluster.grpc_api.errors import encode_error, encode_read_rejection
from durable_streams_cluster.grpc_api.fields import check_fields
from durable_streams_cluster.grpc_api.sender import ResponseSender
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1 import streams_pb2 as pb

MAX_READS_PER_CALL = 10_000
DEFAULT_WINDOW_BYTES = MIB
MAX_QUEUE_BYTES = MIB
"""A queue adds no page while this many of its bytes are unsent."""
MAX_MESSAGE_BYTES = MIB
"""Maximum cost of the responses in one message. A larger page is sent alone."""
RESPONSE_OVERHEAD_BYTES = 512
APPEND_OVERHEAD_BYTES = 32
"""Estimated memory of a response and of each append in it, in addition to the data."""
YIELD_INTERVAL = 100
"""Number of requests, or of reads from the store, after which a call yields to the event loop."""
FLUSH_TIMEOUT_S = GRACE_PERIOD_S - RECONNECT_JITTER_S
"""Time for which a call that has ended still sends buffered messages. It keeps revocation within its deadline."""
QUEUE_STALL_S = 0.1
"""Timeout after which a new worker takes over a queue whose read is blocked, for example by a shard that is down."""
READER_MODE = "follow"
"""The key of these reads in ``Metrics.live_readers``."""

AuthorizeRead = Callable[[pb.FollowStart, Principal], None]
"""Validates the path of a read, and checks the principal's scopes for it."""


class FollowRegistry:
    """The registry of this node's open ``Follow`` calls, and the limits that they share."""

    def __init__(self, metrics: Metrics, sender: ResponseSender) -> None:
        self._live_readers = metrics.live_readers
        self._live_readers[READER_MODE] = 0
        self._reads = FairCapacity(Limit.GRPC_LIVE_READS, MAX_READS_PER_NODE, metrics.limit_registry)
        self._anonymous_reads = 0
        self.sender = sender
        self.metrics = metrics
        self.calls: dict[FollowCall, str] = {}
        """The open calls and their peers."""
        self.is_draining = False
        metrics.limit_registry.register(Limit.READS_PER_CALL, self._measure_reads_per_call)
        metrics.limit_registry.register(Limit.UNAUTHENTICATED_READS, self._measure_anonymous_reads)

    def _measure_reads_per_call(self) -> Usage:
        return Usage(max((call.read_count for call in self.calls), default=0), MAX_READS_PER_CALL)

    def _measure_anonymous_reads(self) -> Usage:
        return Usage(self._anonymous_reads, MAX_ANONYMOUS_READS)

    def drain(self) -> None:
        """End all calls, so that their clients continue on another node. New reads end after their first page."""
        self.is_draining = True
        for call in self.calls:
            call.end()

    def end_affected(self, is_affected: Callable[[str], bool]) -> None:
        """End the calls that read an affected path."""
        for call in self.calls:
            if any(map(is_affected, call.paths)):
                call.end()

    def reauthenticate(self) -> None:
        """End all calls, spread over ``RECONNECT_JITTER_S``, so that their clients reconnect and authenticate again.

        This is what revokes a read whose scope was removed, so a call must end even if its client does not cooperate.
        """
        loop = asyncio.get_running_loop()
        for index, call in enumerate(self.calls):
            loop.call_later(RECONNECT_JITTER_S * index / len(self.calls), call.end)

    @contextmanager
    def count_read(self, principal: Principal, reads_of_call: int) -> Iterator[None]:
        """Count the block as a live read. Raises Overloaded if the call, the node or the principal has too many."""
        is_anonymous = principal.is_anonymous and principal is not UNRESTRICTED_PRINCIPAL
        if reads_of_call >= MAX_READS_PER_CALL:
            raise Overloaded(
                Limit.READS_PER_CALL, f"too many live reads on one call: the limit is {MAX_READS_PER_CALL}"
            )
        if is_anonymous and reads_of_call and self._anonymous_reads >= MAX_ANONYMOUS_READS:
            raise Overloaded(Limit.UNAUTHENTICATED_READS)
        with self._reads.hold(), principal.live_read():
            self._live_readers[READER_MODE] += 1
            self._anonymous_reads += is_anonymous
            try:
                yield
            finally:
                self._live_readers[READER_MODE] -= 1
                self._anonymous_reads -= is_anonymous


class _Read:
    """The cursor and the flow control of one live read."""

    def __init__(
        self,
        read_id: int,
        start: pb.FollowStart,
        streams: StreamService,
        queue: _ReadQueue,
        on_stale: Callable[[_Read], None],
    ) -> None:
        self.id = read_id
        position = decode_read_start(start)
        limit = decode_read_limit(start)
        self.cursor = LiveCursor(streams, start.path, position, limit, lambda: on_stale(self))
        self.max_bytes = start.max_bytes
        self.window_bytes = self.credit_bytes = start.window_bytes or DEFAULT_WINDOW_BYTES
        self.queue = queue
        self.is_scheduled = False
        """Whether the read is waiting in its queue, or its queue is reading for it."""
        self.renewal: asyncio.Task[None] | None = None
        self.counted: AbstractContextManager[None]
        """The open ``count_read`` context. An ``ExitStack`` would add about 1 KiB to every idle read."""


class _ReadQueue:
    """The reads that take turns to read one page from the store."""

    def __init__(self) -> None:
        self.reads: OrderedDict[_Read, None] = OrderedDict()
        self.has_reads = asyncio.Event()
        self.worker: asyncio.Task[None] | None = None
        """The task that serves the queue."""
        self.unsent_bytes = 0
        """The cost of the queue's responses that are buffered or being sent."""
        self.sent_bytes = 0
        """The total cost of the queue's responses that have been sent."""


class _Message:
    """A message that has not been sent yet."""

    def __init__(self) -> None:
        self.batch = pb.FollowResponseBatch()
        self.size = 0
        self.queue_bytes: dict[_ReadQueue, int] = {}


class FollowCall:
    """The state of one ``Follow`` call."""

    def __init__(
        self, registry: FollowRegistry, streams: StreamService, caller: Caller, authorize: AuthorizeRead
    ) -> None:
        self._registry = registry
        self._limit_registry = registry.metrics.limit_registry
        self._budget = registry.sender.budget
        self._principal_name = current_principal.get()
        self._metrics = registry.metrics
        self._streams = streams
        self._caller = caller
        self._authorize = authorize
        self._reads: dict[int, _Read] = {}
        self._live_queue = _ReadQueue()
        self._catch_up_queue = _ReadQueue()
        self._messages: deque[_Message] = deque()
        """The unsent messages. Both queues share them, so a read's responses stay in order if it changes queues."""
        self._tasks = asyncio.TaskGroup()
        self._workers: set[asyncio.Task[None]] = set()
        """The workers of the queues, including the replaced ones that still wait for a page."""
        self._state_changed = asyncio.Event()
        """Set when there is something to send or the call may be complete."""
        self._message_sent = asyncio.Event()
        self._is_input_closed = False
        self._error: BadRequest | ClusterError | None = None
        """The error that ended the call. None while it is open."""
        self._flush_deadline_s = float("inf")

    @property
    def read_count(self) -> int:
        """The number of open reads."""
        return len(self._reads)

    @property
    def paths(self) -> list[str]:
        """The paths of the open reads."""
        return [read.cursor.path for read in self._reads.values()]

    def end(self, error: BadRequest | ClusterError | None = None) -> None:
        """Stop all reads now, and fail the call after its buffered messages. By default, the client may resume."""
        if self._error is None:
            self._error = error or _resume_elsewhere()
            self._flush_deadline_s = asyncio.get_running_loop().time() + FLUSH_TIMEOUT_S
            for read in tuple(self._reads.values()):
                self._close(read)
            self._state_changed.set()

    async def run(
        self, receive: Callable[[], Awaitable[object]], send: Callable[[pb.FollowResponseBatch], Awaitable[None]]
    ) -> None:
        """Serve the call until it is ended, or until its input and all its reads have ended.

        Args:
            receive: Returns the next request batch. Any other value means end of input.
            send: Sends a message. It blocks while gRPC's flow control applies backpressure.

        Raises:
            BadRequest: A batch is malformed or exceeds the limits.
            ClusterError: The call was ended, or the client reads too slowly.
        """
        self._registry.calls[self] = self._caller.peer
        async with self._tasks:
            receiver = self._tasks.create_task(self._receive_loop(receive))
            self._start_worker(self._live_queue)
            self._start_worker(self._catch_up_queue)
            try:
                await self._send_loop(send)
            except ClusterError as error:
                self.end(error)
            finally:
                failure = self._error
                self.end()
                for task in (receiver, *self._workers):
                    task.cancel()
                # A cancelled worker refers to this call through its traceback, which would form a cycle.
                self._live_queue.worker = None
                self._catch_up_queue.worker = None
                self._budget.charge(self._principal_name, -sum(message.size for message in self._messages))
                self._messages.clear()
                del self._registry.calls[self]
        if failure is not None:
            raise failure

    # -------------------------------------------------------------------------------------------------------- requests

    async def _receive_loop(self, receive: Callable[[], Awaitable[object]]) -> None:
        try:
            while isinstance(batch := await receive(), pb.FollowRequestBatch):
                await self._handle_batch(batch)
                del batch  # Release it, because the wait for the next one may be long.
        except BadRequest as error:
            self.end(error.with_traceback(None))  # The traceback refers to the batch and to this call, a cycle.
        self._is_input_closed = True
        self._state_changed.set()

    async def _handle_batch(self, batch: pb.FollowRequestBatch) -> None:
        for count, request in enumerate(batch.requests, 1):
            await self._handle(request)
            if count % YIELD_INTERVAL == 0:
                await asyncio.sleep(0)

    async def _handle(self, request: pb.FollowRequest) -> None:
        read = self._reads.get(request.read_id)
        match request.WhichOneof("action"):
            case "start" if read is not None:
                raise BadRequest("read_id", f"{read.id} belongs to a read that is still open")
            case "start":
                await self._start(request.read_id, request.start)
            case "credit_bytes" if read is not None:
                read.credit_bytes = min(read.window_bytes, read.credit_bytes + request.credit_bytes)
                if not read.cursor.is_parked:
                    self._schedule(read)
            case "cancel" if read is not None:
                self._close(read)

    async def _start(self, read_id: int, start: pb.FollowStart) -> None:
        try:
            check_fields(start)
            principal = await self._caller.admit(partial(self._authorize, start))
            if self._error is not None:
                return
            read = _Read(read_id, start, self._streams, self._catch_up_queue, self._schedule)
            read.counted = self._registry.count_read(principal, len(self._reads))
            read.counted.__enter__()
        except (BadRequest, ClusterError) as error:
            self._buffer_error(read_id, encode_error(error, self._limit_registry))
        else:
            self._reads[read_id] = read
            read.cursor.__enter__()
            read.renewal = self._tasks.create_task(self._renew_loop(read))
        # Errors are buffered even if the queue is full. Bound them by not starting further reads.
        while self._live_queue.unsent_bytes >= 2 * MAX_QUEUE_BYTES:
            await self._wait_for_send()

    def _close(self, read: _Read) -> None:
        del self._reads[read.id]
        read.queue.reads.pop(read, None)
        read.cursor.__exit__()
        read.counted.__exit__(None, None, None)
        if read.renewal is not None:
            read.renewal.cancel()
            read.renewal = None
        self._state_changed.set()

    def _fail(self, read: _Read, error: pb.Error) -> None:
        if not read.cursor.is_cancelled:
            self._buffer_error(read.id, error)
            self._close(read)

    # ----------------------------------------------------------------------------------------------------------- pages

    async def _renew_loop(self, read: _Read) -> None:
        """Look up the stream before the first page, and again whenever its TTL must be renewed.

        A lookup may wait for the leader, so it runs outside the queues. It reads no data, so any number can run at
        once.
        """
        cursor = read.cursor
        is_first = True
        while (tail := await self._await_page(read, cursor.renew())) is not None:
            if is_first and cursor.position == tail.next:
                read.queue = self._live_queue
            is_first = False
            cursor.mark_stale()
            await cursor.wait_for_renewal()

    def _try_push(self, read: _Read, page: Page) -> bool:
        size = page.next.position - page.start.position
        unsent_bytes = self._live_queue.unsent_bytes
        if read.credit_bytes <= 0 or 0 < read.max_bytes < size:
            return False
        if unsent_bytes >= MAX_QUEUE_BYTES or not self._budget.can_send(unsent_bytes + size):
            return False
        self._buffer_page(read, page, self._live_queue)
        return True

    def _schedule(self, read: _Read) -> None:
        """Add the read to its queue, unless it must first get credit or look up its stream."""
        if read.is_scheduled or not read.cursor.stream_id:
            return
        if read.credit_bytes <= 0:
            read.queue = self._catch_up_queue
            return
        read.is_scheduled = True
        read.queue.reads[read] = None
        read.queue.has_reads.set()

    def _start_worker(self, queue: _ReadQueue) -> None:
        if self._error is None:
            queue.worker = self._tasks.create_task(self._read_loop(queue))
            self._workers.add(queue.worker)
            queue.worker.add_done_callback(self._workers.discard)

    async def _read_loop(self, queue: _ReadQueue) -> None:
        """Serve a queue until a read stalls. Another worker then takes over, and this one only finishes that read."""
        loop = asyncio.get_running_loop()
        while True:
            await queue.has_reads.wait()
            for _ in range(YIELD_INTERVAL):
                await self._wait_for_capacity(queue)
                if not queue.reads:
                    queue.has_reads.clear()
                    break
                takeover = loop.call_later(QUEUE_STALL_S, self._start_worker, queue)
                try:
                    await self._read_next_page(queue.reads.popitem(last=False)[0], queue)
                finally:
                    takeover.cancel()
                release_page()
                if queue.worker is not asyncio.current_task():
                    return
            else:
                await asyncio.sleep(0)

    async def _wait_for_capacity(self, queue: _ReadQueue) -> None:
        """If the queue is full, wait until its responses are sent. Later pushes do not prolong the wait."""
        if queue.unsent_bytes > (0 if self._budget.is_under_pressure else MAX_QUEUE_BYTES):
            target_bytes = queue.sent_bytes + queue.unsent_bytes
            while queue.sent_bytes < target_bytes:
                await self._wait_for_send()

    async def _read_next_page(self, read: _Read, queue: _ReadQueue) -> None:
        cursor = read.cursor
        max_bytes = self._budget.capped_page_bytes(read.max_bytes)
        page = await self._await_page(read, cursor.read(max_bytes, may_renew=False))
        if page is None:
            return
        if queue.unsent_bytes > MAX_QUEUE_BYTES and queue.worker is not asyncio.current_task():
            # Other reads have filled the queue during the stall. Drop the page, and read it again in turn.
            read.is_scheduled = False
            self._schedule(read)
            return
        if cursor.advance(page):
            self._buffer_page(read, page, queue)
        read.is_scheduled = False
        read.queue = self._live_queue if page.up_to_date else self._catch_up_queue
        if self._registry.is_draining:
            self._fail(read, encode_error(_resume_elsewhere(), self._limit_registry))
        elif not (cursor.is_cancelled or cursor.park(partial(self._try_push, read))):
            self._schedule(read)

    async def _await_page(self, read: _Read, pending: Awaitable[Page | ReadRejected]) -> Page | None:
        """Return the pending page, or None if the read has ended. If the stream cannot be read, fail the read."""
        try:
            result = await pending
            if isinstance(result, Page):
                return None if read.cursor.is_cancelled else self._budget.admit(result)
            error = encode_read_rejection(result)
        except ClusterError as reason:
            error = encode_error(reason, self._limit_registry)
        self._fail(read, error)
        return None

    # ------------------------------------------------------------------------------------------------------- responses

    def _buffer_page(self, read: _Read, page: Page, queue: _ReadQueue) -> None:
        size = appends = 0
        for record in page.records:
            size += len(record.body)
            appends += len(record.boundaries) + 1
        cost = RESPONSE_OVERHEAD_BYTES + size + APPEND_OVERHEAD_BYTES * appends
        self._metrics.read_bytes += size
        self._reserve(cost, queue).responses.add(read_id=read.id, page=encode_page_fields(page), cost_bytes=cost)
        read.credit_bytes -= cost
        if page.closed:
            self._close(read)

    def _buffer_error(self, read_id: int, error: pb.Error) -> None:
        batch = self._reserve(RESPONSE_OVERHEAD_BYTES + error.ByteSize(), self._live_queue)
        batch.responses.add(read_id=read_id, error=error)

    def _reserve(self, cost: int, queue: _ReadQueue) -> pb.FollowResponseBatch:
        """Charge a response to its queue and to the response budget, and return the batch to add it to."""
        if not self._messages or self._messages[-1].size + cost > MAX_MESSAGE_BYTES:
            self._messages.append(_Message())
            self._state_changed.set()
        message = self._messages[-1]
        message.size += cost
        message.queue_bytes[queue] = message.queue_bytes.get(queue, 0) + cost
        queue.unsent_bytes += cost
        self._budget.charge(self._principal_name, cost)
        return message.batch

    async def _send_loop(self, send: Callable[[pb.FollowResponseBatch], Awaitable[None]]) -> None:
        now = asyncio.get_running_loop().time
        while True:
            self._state_changed.clear()
            while self._messages and now() < self._flush_deadline_s:
                await self._send(self._messages.popleft(), send)
            if self._error is not None or (self._is_input_closed and not self._reads):
                return
            await self._state_changed.wait()

    async def _send(self, message: _Message, send: Callable[[pb.FollowResponseBatch], Awaitable[None]]) -> None:
        self._budget.charge(self._principal_name, -message.size)  # From here on, the sender charges it.
        if not await self._registry.sender.send_with_timeout(message.size, send(message.batch)):
            raise ShuttingDown("the client is reading too slowly; resume from the last offset")
        for queue, size in message.queue_bytes.items():
            queue.unsent_bytes -= size
            queue.sent_bytes += size
        self._message_sent.set()

    async def _wait_for_send(self) -> None:
        self._message_sent.clear()
        await self._message_sent.wait()


def _resume_elsewhere() -> ShuttingDown:
    return ShuttingDown("this node has ended the live read; resume on another node")
