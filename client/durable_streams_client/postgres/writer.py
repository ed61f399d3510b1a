"""The connector's side of the data streams: one queue per stream, and conditional appends that carry the position."""

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count, islice

from durable_streams_client._internal.tasks import race
from durable_streams_client.client import Client
from durable_streams_client.errors import (
    AuthenticationError,
    ContentTypeMismatchError,
    DurableStreamError,
    MetadataVersionMismatchError,
    OffsetMismatchError,
    PermissionDeniedError,
    QuotaExceededError,
    RetentionGoneError,
    StreamClosedError,
    StreamDeletedError,
    StreamExistsError,
    StreamNotFoundError,
    TooLargeError,
)
from durable_streams_client.postgres.batching import CHANGE_OVERHEAD_BYTES, RowChange, count_batch
from durable_streams_client.postgres.config import SyncConfig
from durable_streams_client.postgres.control import COMPACTION_KEY, ControlStream
from durable_streams_client.postgres.encoding import JSON, decode_events, encode_delete
from durable_streams_client.postgres.position import (
    MAX_POSITION_BYTES,
    WHOLE_TRANSACTION,
    SyncPosition,
    encode_bookkeeping,
    position_key,
    read_position,
)
from durable_streams_client.postgres.status import SyncStatus
from durable_streams_client.postgres.tasks import SessionInterruptedError, for_each
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import HeadResult, Offset, is_json

MAX_BUFFERED_BYTES = 16 * 1024 * 1024
_MAX_APPENDS_IN_FLIGHT = 512
_APPEND_TIMEOUT_S = 10.0
_RETRY_DELAY_S = 0.5
_RETRY_WARNING_INTERVAL_S = 60.0
_PROBE_INTERVAL_S = 10.0

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Outbox:
    """The queue of one stream.

    Attributes:
        removed: The number of changes that have left the queue.
        offset: The tail of the stream, or empty if the writer must read it before the next append.
        position: The last position in the stream, if the writer has seen one.
        written: The LSN and the number of the last replicated change in the stream.
        in_doubt: The position and the number of changes of an append whose outcome is not known yet.
    """

    stream: Stream
    queue: deque[RowChange] = field(default_factory=deque)
    removed: int = 0
    offset: Offset = ""
    position: SyncPosition | None = None
    written: tuple[int, int] = (0, 0)
    in_doubt: tuple[SyncPosition, int] | None = None


class StreamWriter:
    """The writer of one session. It appends each change once and in order, with one append in flight per stream.

    If a stream rejects appends permanently, the writer discards its changes, so that the other streams continue. It
    reports the stream to ``on_gap`` as soon as it accepts appends again.

    Args:
        client: The client of the cluster.
        config: The connector's settings.
        control: The control stream, which this session has claimed.
        status: The destination of statistics and problems.
        wal_lsn: The end of the WAL at the start of the session. Positions after it refer to a WAL that was lost.
        on_gap: A function that is called with the path of a stream that lacks changes.
    """

    def __init__(
        self,
        client: Client,
        config: SyncConfig,
        control: ControlStream,
        status: SyncStatus,
        wal_lsn: int,
        on_gap: Callable[[str], None],
    ) -> None:
        self._client = client
        self._config = config
        self._control = control
        self._status = status
        self._wal_lsn = wal_lsn
        self._on_gap = on_gap
        self._end_lsn = wal_lsn
        """An upper bound for the positions of this session. A position from there on is forged."""
        self._key = position_key(config.path)
        self._max_bytes = config.max_append_bytes - MAX_POSITION_BYTES
        self._batch_numbers = count()
        self._outboxes: dict[str, _Outbox] = {}
        self._active: set[_Outbox] = set()
        """The outboxes that have changes. Each is either in ``_ready`` or owned by one worker."""
        self._ready: asyncio.Queue[_Outbox] = asyncio.Queue()
        self._buffered_bytes = 0
        self._has_progress = asyncio.Event()
        self._next_retry_warning_s = -math.inf

    async def run(self) -> None:
        """Send the queued changes until the session ends."""
        await race(self._probe(), *(self._work() for _ in range(_MAX_APPENDS_IN_FLIGHT)))

    def write(self, path: str, change: RowChange) -> None:
        """Queue a change. Changes of one transaction share an append if the caller does not yield between them."""
        if change.data and self._control.streams.get(path):
            return
        outbox = self._outboxes.get(path)
        if outbox is None:
            outbox = self._outboxes[path] = _Outbox(self._client.stream(path, content_type=JSON))
        outbox.queue.append(change)
        self._end_lsn = max(self._end_lsn, change.lsn + 1)
        self._buffered_bytes += len(change.data) + CHANGE_OVERHEAD_BYTES
        if outbox not in self._active:
            self._active.add(outbox)
            self._ready.put_nowait(outbox)

    async def wait_for_space(self, max_bytes: int = MAX_BUFFERED_BYTES) -> None:
        """Wait until at most ``max_bytes`` are queued."""
        while self._buffered_bytes > max_bytes:
            await self._wait_for_progress()

    async def drain(self) -> None:
        """Wait until the changes that are queued now have been acknowledged or discarded."""
        for outbox, target in [(outbox, outbox.removed + len(outbox.queue)) for outbox in self._active]:
            while outbox.removed < target:
                await self._wait_for_progress()

    async def check_stream(self, path: str) -> None:
        """Raise SessionInterruptedError if a stream has lost appends that this session has written."""
        outbox = self._outboxes.get(path)
        if outbox is not None and (offset := outbox.offset):
            with contextlib.suppress(StreamNotFoundError):
                if (await outbox.stream.head()).offset >= offset:
                    return
            raise SessionInterruptedError(f"stream {path!r} was deleted, or restored from a backup")

    async def discover(self, prefix: str, matches: Callable[[str], bool]) -> None:
        """Register the streams that have a position, in case the control stream has lost its record of them."""

        async def register(path: str) -> None:
            stream = self._client.stream(path)
            try:
                head = await stream.head()
                if is_json(head.content_type) and await read_position(stream, self._key, head.offset):
                    self._control.set_stream(path, has_gap=False)
            except StreamNotFoundError:
                pass
            except RetentionGoneError:  # The stream was trimmed or recreated during the search.
                await register(path)

        paths = [listed.path async for listed in self._client.list(prefix) if matches(listed.path)]
        await for_each((path for path in paths if path not in self._control.streams), register)

    async def request_compaction(self, path: str) -> None:
        """Ask the cluster to remove the superseded events that a stream contains now."""
        stream = self._client.stream(path)
        with contextlib.suppress(StreamNotFoundError):
            head = await stream.head()
            while not await _set_compaction(stream, head, head.offset):
                head = await stream.head()

    async def _wait_for_progress(self) -> None:
        self._has_progress.clear()
        await self._has_progress.wait()

    async def _probe(self) -> None:
        """Periodically append a position to each stream that has rejected appends."""
        while True:
            for path, has_gap in self._control.streams.items():
                if has_gap and self._outboxes.get(path) not in self._active:
                    self.write(path, RowChange(b""))
            await asyncio.sleep(_PROBE_INTERVAL_S)

    async def _work(self) -> None:
        while True:
            outbox = await self._ready.get()
            try:
                if not outbox.offset:
                    await self._open(outbox)
                await self._append(outbox)
            except DurableStreamError as error:
                await self._handle_error(outbox, error)
            if outbox.queue:
                self._ready.put_nowait(outbox)
            else:
                self._active.remove(outbox)

    async def _handle_error(self, outbox: _Outbox, error: DurableStreamError) -> None:
        path = outbox.stream.path
        has_changed = isinstance(error, OffsetMismatchError | RetentionGoneError | StreamExistsError)
        is_missing = isinstance(error, StreamNotFoundError) and not isinstance(error, StreamDeletedError)
        if has_changed or is_missing:
            outbox.offset = ""
        elif error.retryable or error.maybe_applied:
            self._status.last_error = f"cannot append to {path!r}: {error}"
            self._warn_about_retry(path, error)
            await asyncio.sleep(_RETRY_DELAY_S)
        elif isinstance(error, AuthenticationError) or path == self._config.path:
            raise error
        else:
            self._status.report(f"stream {path}", f"the stream does not accept changes: {error}")
            self._control.set_stream(path, has_gap=True)
            outbox.offset = ""
            outbox.in_doubt = None
            self._remove(outbox, len(outbox.queue))

    def _warn_about_retry(self, path: str, error: DurableStreamError) -> None:
        """Log a failed append. All streams share one rate limit, because an outage affects thousands of them."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_retry_warning_s:
            self._next_retry_warning_s = now_s + _RETRY_WARNING_INTERVAL_S
            log.warning("cannot append; retrying", extra={"fields": {"stream": path, "error": str(error)}})

    async def _open(self, outbox: _Outbox) -> None:
        """Create the stream if necessary, and read its tail offset and its position."""
        stream = outbox.stream
        control = self._control
        offset, position = await self._read_tail(stream)
        if position is not None and position.epoch > control.epoch:
            await control.check()  # Either another connector has taken over, or the position is not genuine.
        in_doubt = outbox.in_doubt
        outbox.in_doubt = None
        if in_doubt is not None and position == in_doubt[0]:
            self._complete(outbox, *in_doubt)
        elif outbox.position is None or position != outbox.position:
            is_expected = outbox.position is None and (position is not None) == (stream.path in control.streams)
            has_gap = control.streams.get(stream.path, False)
            if not is_expected and not has_gap:
                self._on_gap(stream.path)
            outbox.position = position
            outbox.written = self._get_written(position)
            control.set_stream(stream.path, has_gap=has_gap)
            await control.save()  # After a restart, the connector must know every stream that may have rows.
        outbox.offset = offset

    async def _read_tail(self, stream: Stream) -> tuple[Offset, SyncPosition | None]:
        try:
            head = await self._client.stream(stream.path).head()
        except StreamNotFoundError:
            created = await stream.create(metadata={COMPACTION_KEY: True} if self._config.compact else None)
            if not created.existed:
                return created.next_offset, None
            head = await stream.head()
        check_writable(stream.path, head)
        if self._config.compact and COMPACTION_KEY not in head.metadata:
            await _set_compaction(stream, head, value=True)
        return head.offset, await read_position(stream, self._key, head.offset)

    def _get_written(self, position: SyncPosition | None) -> tuple[int, int]:
        """Return the last change that a stream contains, unless its position is forged or refers to another WAL."""
        checkpoint = self._control.checkpoint
        epoch = self._control.epoch
        assert checkpoint is not None
        if position is None or not checkpoint.min_epoch <= position.epoch <= epoch:
            return 0, 0
        end_lsn = self._end_lsn if position.epoch == epoch else self._wal_lsn
        return (position.lsn, position.change) if position.lsn < end_lsn else (0, 0)

    async def _append(self, outbox: _Outbox) -> None:
        """Send the next batch. After an unknown outcome, this repeats the same request, which can succeed only once."""
        size = outbox.in_doubt[1] if outbox.in_doubt else count_batch(outbox.queue, self._max_bytes)
        batch = [
            each for each in islice(outbox.queue, size) if not each.lsn or (each.lsn, each.number) > outbox.written
        ]
        if not batch:
            self._remove(outbox, size)
            return
        if outbox.in_doubt is None:
            written = outbox.written
            if last := next((each for each in reversed(batch) if each.lsn), None):
                written = last.lsn, WHOLE_TRANSACTION if last.is_last else last.number - last.is_partial
            outbox.in_doubt = SyncPosition(self._control.epoch, next(self._batch_numbers), *written), size
        position = outbox.in_doubt[0]
        body = b"[%b]" % b",".join(
            [*(each.data for each in batch if each.data), encode_bookkeeping(self._key, position)]
        )
        try:
            result = await outbox.stream.append(body, if_match=outbox.offset, timeout_s=_APPEND_TIMEOUT_S)
        except TooLargeError:
            outbox.in_doubt = None
            self._reduce(batch, len(body))
            return
        outbox.offset = result.next_offset
        outbox.in_doubt = None
        self._complete(outbox, position, size)
        if self._control.streams[path := outbox.stream.path]:
            self._on_gap(path)
            self._control.set_stream(path, has_gap=False)
            self._status.report(f"stream {path}", None)
            # Opening the stream saves these records before the next append.
            outbox.offset = ""
            outbox.position = None

    def _reduce(self, batch: list[RowChange], body_bytes: int) -> None:
        """Handle an append that exceeds the server's limit: use smaller batches, or replace the row by its deletion."""
        if len(batch) > 1:
            self._max_bytes = min(self._max_bytes, body_bytes * 7 // 8 - MAX_POSITION_BYTES)
            return
        (change,) = batch
        events = decode_events(change.data)
        data = b",".join(encode_delete(event.type, event.key, event.headers.txid) for event in events)
        if len(data) >= len(change.data):
            raise TooLargeError("the server's max-append-bytes is too small for the key of a row")
        reason = f"its {len(change.data)} bytes exceed the server's max-append-bytes"
        self._status.report_skipped_row(events[-1].type, events[-1].key, reason)
        self._buffered_bytes -= len(change.data) - len(data)
        change.data = data

    def _complete(self, outbox: _Outbox, position: SyncPosition, size: int) -> None:
        self._status.changes += sum((each.lsn, each.number) > outbox.written for each in islice(outbox.queue, size))
        outbox.position = position
        outbox.written = (position.lsn, position.change)
        self._remove(outbox, size)

    def _remove(self, outbox: _Outbox, size: int) -> None:
        for _ in range(size):
            self._buffered_bytes -= len(outbox.queue.popleft().data) + CHANGE_OVERHEAD_BYTES
        outbox.removed += size
        self._has_progress.set()


def check_writable(path: str, head: HeadResult) -> None:
    """Raise ContentTypeMismatchError or StreamClosedError if a stream cannot receive events."""
    if not is_json(head.content_type):
        message = f"stream {path!r} has the content type {head.content_type}, but Postgres Sync needs {JSON}"
        raise ContentTypeMismatchError(message, head.content_type)
    if head.closed:
        raise StreamClosedError(f"stream {path!r} is closed", head.offset)


async def _set_compaction(stream: Stream, head: HeadResult, value: bool | Offset) -> bool:
    """Set the compaction key in the metadata. Return False if the metadata has changed since ``head``."""
    try:
        await stream.replace_metadata(head.metadata | {COMPACTION_KEY: value}, if_match=head.metadata_version)
    except MetadataVersionMismatchError:
        return False
    except PermissionDeniedError:
        log.warning("cannot request compaction without the delete scope", extra={"fields": {"stream": stream.path}})
    except (QuotaExceededError, ValueError) as error:
        # One tenant's full quota or full metadata must not end the session, which serves all tenants.
        log.warning("cannot request compaction", extra={"fields": {"stream": stream.path, "error": str(error)}})
    return True
