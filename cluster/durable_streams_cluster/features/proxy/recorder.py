"""Exactly-once recording of an upstream response body and its outcome."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ClusterError, Overloaded, OverQuota
from durable_streams_cluster.egress.client import UpstreamResponse
from durable_streams_cluster.egress.errors import UpstreamError, UpstreamTimeout
from durable_streams_cluster.features.proxy.metadata import (
    BINARY_TYPE,
    LEASE,
    ResponseMetadataStore,
    ResponseOutcome,
    body_path,
    metadata_path,
)
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.streams.commands import Append, Producer, RenewLease
from durable_streams_cluster.streams.outcomes import Appended, LeaseRenewed, StreamFull

FLUSH_BYTES = 4096
"""The amount of buffered data that is appended without delay."""
FLUSH_INTERVAL_S = 0.05
"""The minimum time between appends smaller than ``FLUSH_BYTES``. Data that arrives after a pause is not delayed."""
MAX_BUFFER_BYTES = 64 * 1024
"""The buffer limit. A full buffer pauses reading, which applies backpressure to the upstream server."""
HEARTBEAT_INTERVAL_S = LEASE.duration_ms / 1000 / 3
"""The time without an append after which the recorder renews its lease with a heartbeat."""
INITIAL_BACKOFF_S = 0.05
MAX_BACKOFF_S = 1.0
"""The bounds of the exponential backoff for failed requests to the cluster."""


class _StreamEndedError(Exception):
    """The response's stream accepts no more data: it is full, its lease has expired, or it was deleted."""

    def __init__(self, outcome: ResponseOutcome = ResponseOutcome.ERROR) -> None:
        super().__init__(outcome.value)
        self.outcome = outcome


class ResponseRecorder:
    """The recorder of one response, from the arrival of its headers until its stream is closed."""

    def __init__(
        self,
        streams: StreamService,
        metadata: ResponseMetadataStore,
        response_id: str,
        upstream: UpstreamResponse,
        principal: Principal,
        auth: HttpAuthenticator,
        max_bytes: int,
        max_append_bytes: int,
    ) -> None:
        """Create a recorder. ``max_bytes`` limits the whole body, and ``max_append_bytes`` limits one append."""
        self._streams = streams
        self._metadata = metadata
        self._response_id = response_id
        self._upstream = upstream
        self._principal = principal
        self._auth = auth
        self._remaining_bytes = max_bytes
        self._max_append_bytes = min(MAX_BUFFER_BYTES, max_append_bytes)
        self._buffer = bytearray()
        self._seq = 0
        self._next_flush_s = 0.0
        self._next_heartbeat_s = asyncio.get_running_loop().time() + HEARTBEAT_INTERVAL_S
        self._outcome: ResponseOutcome | None = None
        self._metadata_changed = False
        self._wakeup = asyncio.Event()
        self._buffer_drained = asyncio.Event()

    async def run(self) -> ResponseOutcome:
        """Record the body, close the stream, and store and return the outcome. If this fails, the lease expires."""
        async with asyncio.TaskGroup() as tasks:
            heartbeats = tasks.create_task(self._send_heartbeats())
            outcome = await self._record()
            await retry(lambda: self._metadata.finalize(self._response_id, outcome))
            heartbeats.cancel()
        return outcome

    async def _record(self) -> ResponseOutcome:
        """Store the body, close the upstream connection, and return the outcome."""
        with (
            self._auth.watch(self._principal, Principal.check_proxy, self._on_revoked),
            self._streams.watch(metadata_path(self._response_id)) as watch,
        ):
            watch.set_callback(self._on_metadata_change)
            receive_task = asyncio.ensure_future(self._receive())
            try:
                await self._flush_loop(receive_task)
            except _StreamEndedError as error:
                return error.outcome  # Even if the upstream response is complete, its end was not stored.
            finally:
                receive_task.cancel()
                await asyncio.wait({receive_task})
                self._upstream.close()
        return self._outcome or ResponseOutcome.ERROR

    def stop(self, outcome: ResponseOutcome) -> None:
        """Stop reading from the upstream server. Data that is already buffered is still stored."""
        if self._outcome is None:
            self._outcome = outcome
        self._wakeup.set()

    def _on_revoked(self) -> None:
        self.stop(ResponseOutcome.ABORTED)
        self._upstream.close()  # The flush loop may be waiting for the cluster or for the rate limit.

    def _on_metadata_change(self, _: object) -> None:
        """Schedule a metadata check, because another process may have ended the response."""
        self._metadata_changed = True
        self._wakeup.set()

    # -------------------------------------------------------------------------------------------------------- receiving

    async def _receive(self) -> None:
        try:
            self.stop(await self._receive_all())
        except UpstreamTimeout:
            self.stop(ResponseOutcome.TIMEOUT)
        except UpstreamError:
            self.stop(ResponseOutcome.ERROR)

    async def _receive_all(self) -> ResponseOutcome:
        async for chunk in self._upstream.iter_chunks():
            self._buffer += chunk[: self._remaining_bytes]
            self._remaining_bytes -= len(chunk)
            if self._remaining_bytes < 0:
                return ResponseOutcome.TOO_LARGE
            self._wakeup.set()
            while len(self._buffer) >= MAX_BUFFER_BYTES:
                self._buffer_drained.clear()
                await self._buffer_drained.wait()
        return ResponseOutcome.COMPLETE

    # ---------------------------------------------------------------------------------------------------------- storing

    async def _flush_loop(self, receive_task: asyncio.Future[None]) -> None:
        while self._buffer or self._outcome is None:
            await self._wait_for_flush()
            if self._metadata_changed:
                self._metadata_changed = False
                metadata = await retry(lambda: self._metadata.find(self._response_id, refresh=True))
                if metadata is None:
                    raise _StreamEndedError
                if metadata.outcome is not None:
                    self.stop(metadata.outcome)
            if self._outcome is not None:
                receive_task.cancel()
            if self._buffer:
                await self._append(bytes(self._buffer[: self._max_append_bytes]))

    async def _wait_for_flush(self) -> None:
        """Wait until the buffer is due to be flushed, the metadata has changed, or the response has ended."""
        loop = asyncio.get_running_loop()
        while not (self._metadata_changed or self._outcome or len(self._buffer) >= FLUSH_BYTES):
            self._wakeup.clear()
            wait_s = self._next_flush_s - loop.time() if self._buffer else None
            if wait_s is not None and wait_s <= 0:
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._wakeup.wait()

    async def _append(self, body: bytes) -> None:
        append = Append(body_path(self._response_id), BINARY_TYPE, body, False, None, Producer("proxy", 0, self._seq))
        await self._wait_for_rate_limit(len(body))
        try:
            result = await retry(lambda: self._streams.submit(append))
        except OverQuota:
            raise _StreamEndedError(ResponseOutcome.TOO_LARGE) from None
        if isinstance(result, StreamFull):
            raise _StreamEndedError(ResponseOutcome.TOO_LARGE)
        if not isinstance(result, Appended):
            raise _StreamEndedError
        self._seq += 1
        del self._buffer[: len(body)]
        self._buffer_drained.set()
        now_s = asyncio.get_running_loop().time()
        self._next_flush_s = now_s + FLUSH_INTERVAL_S
        self._next_heartbeat_s = now_s + HEARTBEAT_INTERVAL_S

    async def _send_heartbeats(self) -> None:
        """Renew the lease while no append does, and stop the recording if the lease is lost."""
        loop = asyncio.get_running_loop()
        heartbeat = RenewLease(body_path(self._response_id))
        while True:
            due_s = self._next_heartbeat_s
            await asyncio.sleep(due_s - loop.time())
            if self._next_heartbeat_s != due_s:  # An append has renewed the lease.
                continue
            self._next_heartbeat_s = loop.time() + HEARTBEAT_INTERVAL_S
            if not isinstance(await retry(lambda: self._streams.submit(heartbeat)), LeaseRenewed):
                self.stop(ResponseOutcome.ERROR)
                return

    async def _wait_for_rate_limit(self, size: int) -> None:
        """Charge recorded bytes to the principal. While this waits, the full buffer slows down the upstream server."""
        while True:
            try:
                return self._auth.charge(self._principal, append_bytes=size)
            except Overloaded as error:
                await asyncio.sleep(error.retry_after_s)


async def retry[T](operation: Callable[[], Awaitable[T]]) -> T:
    """Retry an idempotent operation with backoff until it succeeds or fails permanently."""
    wait_s = INITIAL_BACKOFF_S
    while True:
        try:
            return await operation()
        except ClusterError as error:
            if not (error.retryable or error.maybe_applied):
                raise
        await asyncio.sleep(wait_s)
        wait_s = min(2 * wait_s, MAX_BACKOFF_S)
