"""A live database that loads a stream's rows and then follows its changes."""

import asyncio
import json
import logging
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from random import SystemRandom
from typing import Any, Self, cast
from uuid import uuid4

from durable_streams_client._internal.encoding import encode_json
from durable_streams_client._internal.retry import Backoff
from durable_streams_client._internal.tasks import discard_exception, wait_shielded
from durable_streams_client.errors import (
    ClientClosedError,
    DurableStreamError,
    InvalidRowError,
    OutcomeUnknownError,
    RetentionGoneError,
    StreamNotFoundError,
    TxidNotObservedError,
)
from durable_streams_client.state.events import Change, Malformed, Message, parse_events
from durable_streams_client.state.materialize import ChangeBatch, InvalidRows, MalformedHandler
from durable_streams_client.state.optimistic import OptimisticWrites
from durable_streams_client.state.rows import Index, Rows, Watch
from durable_streams_client.state.schema import Collection, StateSchema
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset, Page

PREFETCH_DELAY_S = 0.001
"""A pause in which the request for the next page is sent. Decoding the current page then blocks the event loop."""
MAX_OBSERVED_TXIDS = 10_000
"""The number of most recently observed transaction IDs that are remembered."""
_WARNING_INTERVAL_S = 60.0
_MAX_WARNINGS_PER_INTERVAL = 10

log = logging.getLogger(__name__)


class _MalformedLogger:
    """The default ``on_malformed``. It limits each cause separately, so that one collection cannot hide another."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._logged_reasons: set[str] = set()
        self._interval_end_s = -math.inf

    def __call__(self, malformed: Malformed) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._interval_end_s:
            self._logged_reasons.clear()
            self._interval_end_s = now_s + _WARNING_INTERVAL_S
        reason = malformed.redacted_reason
        if reason not in self._logged_reasons and len(self._logged_reasons) < _MAX_WARNINGS_PER_INTERVAL:
            self._logged_reasons.add(reason)
            log.warning("StreamDB cannot apply events of %r, so rows may be missing: %s", self._path, reason)


class StreamDB:
    """A live view of a stream's rows, grouped into the collections of a schema.

    ::

        async with StreamDB(client.stream("room/1"), Room) as db:
            print(db[Room.users]["kyle"])
            await db.write(Room.users.upsert(User(id="kyle", online=True)))  # Visible in db on return.

    Entering the context loads all existing rows. Later appends are applied as they arrive, each one atomically.
    """

    def __init__(
        self,
        stream: Stream,
        schema: type[StateSchema],
        *,
        checkpoint: bytes | None = None,
        on_malformed: MalformedHandler | None = None,
    ) -> None:
        """Configure the database. It reads nothing yet.

        Args:
            stream: A JSON stream of State events.
            schema: The collections to materialize. Events of other types are ignored.
            checkpoint: The result of an earlier ``export`` with the same stream and schema. Reading resumes from its
                offset.
            on_malformed: A function that is called for each message that is not a valid event, or whose value does not
                match its collection's model. An invalid event is skipped. A row that does not match is dropped until a
                later change makes it valid. By default, a warning without the row's values is logged, at most once per
                minute for each cause.

        Raises:
            ValueError: The checkpoint is invalid or does not match the schema.
        """
        self.stream = stream
        self.failure: BaseException | None = None
        """The exception that stopped the background reader, if any."""
        self.offset: Offset = START
        """The offset up to which events have been applied."""
        self._stream_id = ""
        self._rows: dict[str, Rows[Any]] = {
            collection.type: Rows(self._run_callback) for collection in schema.collections.values()
        }
        self._collections = {collection.type: collection for collection in schema.collections.values()}
        self._invalid_rows: InvalidRows = {}
        self._on_malformed = _MalformedLogger(stream.path) if on_malformed is None else on_malformed
        self._observed_txids: OrderedDict[str, None] = OrderedDict()
        self._waiters: dict[str, set[asyncio.Future[None]]] = {}
        self._optimistic = OptimisticWrites(self._collections, self._rows, self._invalid_rows)
        self._reader: asyncio.Task[None] | None = None
        self._loaded: asyncio.Future[None] | None = None
        self._live_queries: list[Callable[[], None]] = []
        if checkpoint is not None:
            self._import(checkpoint)

    def __getitem__[T](self, collection: Collection[T]) -> Rows[T]:
        """Return the live rows of a collection."""
        return cast("Rows[T]", self._rows[collection.type])

    # --------------------------------------------------------------------------------------------------------- reading

    async def __aenter__(self) -> Self:
        try:
            await self.preload()
        except BaseException:
            await self.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def preload(self) -> None:
        """Load all existing rows, and start following the stream in the background.

        Entering the context calls this method. It can be called again after a failure or after ``aclose``.

        Raises:
            StreamNotFoundError: The stream does not exist.
            ClientClosedError: The database was closed before loading finished.
            DurableStreamError: A read failed; see ``Stream.read``.
        """
        if self._loaded is None or self._reader is None or self._reader.done():
            self.failure = None
            self._loaded = asyncio.get_running_loop().create_future()
            self._reader = asyncio.create_task(self._run_reader(self._loaded), name=f"state of {self.stream.path}")
            self._reader.add_done_callback(self._on_reader_done)
        await wait_shielded(self._loaded)

    @property
    def is_live(self) -> bool:
        """True while the background reader is running."""
        return self._reader is not None and not self._reader.done()

    def _on_reader_done(self, reader: asyncio.Task[None]) -> None:
        """Fail all waiters, because no more events will arrive."""
        self.failure = None if reader.cancelled() else reader.exception()
        if self._loaded is not None and not self._loaded.done():
            self._loaded.set_exception(self.failure or ClientClosedError("the StreamDB was closed while loading"))
            self._loaded.exception()  # Mark it as retrieved, in case there is no waiter.
        elif self.failure is not None:
            log.warning("StreamDB has stopped reading %r, so its rows are stale: %r", self.stream.path, self.failure)
        for txid, waiters in self._waiters.items():
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_exception(self._not_observed_error(txid))

    async def _run_reader(self, loaded: asyncio.Future[None]) -> None:
        backoff = Backoff(SystemRandom().random)
        is_retrying = False
        while True:
            try:
                await self._load()
            except DurableStreamError as error:
                if not loaded.done() or not error.retryable:
                    raise
                if not is_retrying:
                    log.warning("StreamDB cannot reload %r; retrying: %s", self.stream.path, error)
                    is_retrying = True
                await asyncio.sleep(backoff.next_delay_s(getattr(error, "retry_after_s", 0.0)))
                continue
            if not loaded.done():
                loaded.set_result(None)
            backoff.reset()
            is_retrying = False
            async with self.stream.consume(self.offset) as pages:
                try:
                    async for page in pages:
                        batch = self._new_batch()
                        batch.apply_page(page.data)
                        self._commit(batch, page)
                except RetentionGoneError, StreamNotFoundError:
                    continue  # Reloading handles both a recreated stream and one whose old data was removed.
            return

    async def _load(self) -> None:
        """Read up to the tail, and then apply all changes atomically."""
        batch = self._new_batch()
        offset = self.offset
        stream_id = self._stream_id
        next_page = self._prefetch(offset)
        try:
            while True:
                try:
                    page: Page | None = await next_page
                except RetentionGoneError:
                    if offset == START:
                        raise
                    page = None
                if page is None or (stream_id and page.stream_id and page.stream_id != stream_id):
                    batch = self._new_batch(reset=True)
                    offset = START
                    stream_id = ""
                    next_page = self._prefetch(offset)
                    continue
                offset = page.next_offset
                stream_id = page.stream_id or stream_id
                if not page.up_to_date:
                    next_page = self._prefetch(offset)
                    await asyncio.sleep(PREFETCH_DELAY_S)
                if page.bodies:
                    batch.apply_page(page.data)
                if page.up_to_date:
                    self._commit(batch, page)
                    return
        finally:
            next_page.cancel()

    def _prefetch(self, offset: Offset) -> asyncio.Task[Page]:
        """Start reading a page in the background."""
        page = asyncio.create_task(self.stream.read(offset))
        page.add_done_callback(discard_exception)
        return page

    def _new_batch(self, on_malformed: MalformedHandler | None = None, *, reset: bool = False) -> ChangeBatch:
        stored = {type_: rows.committed for type_, rows in self._rows.items()}
        handler = on_malformed or self._report_malformed
        return ChangeBatch(self._collections, stored, handler, invalid=self._invalid_rows, reset=reset)

    def _report_malformed(self, malformed: Malformed) -> None:
        self._run_callback(lambda: self._on_malformed(malformed))

    def _run_callback(self, callback: Callable[[], object]) -> None:
        """Run a user callback, and report its exception to the event loop's exception handler."""
        try:
            callback()
        except Exception as error:
            description = f"StreamDB callback failed for stream {self.stream.path!r}"
            asyncio.get_running_loop().call_exception_handler({"message": description, "exception": error})

    # -------------------------------------------------------------------------------------------------------- applying

    def _commit(self, batch: ChangeBatch, page: Page) -> None:
        """Apply the changes staged up to the end of ``page``, and then wake the waiters of their transactions."""
        self.offset = page.next_offset
        self._stream_id = page.stream_id or self._stream_id
        self._store_rows(batch)
        self._optimistic.rebase(batch)
        self._notify()
        for txid in batch.txids:
            self._observed_txids[txid] = None
            for waiter in self._waiters.get(txid, ()):
                if not waiter.done():
                    waiter.set_result(None)
        while len(self._observed_txids) > MAX_OBSERVED_TXIDS:
            self._observed_txids.popitem(last=False)

    def _store_rows(self, batch: ChangeBatch) -> None:
        batch.commit_invalid()
        for type_, rows in self._rows.items():
            rows.apply_committed(batch.changed[type_], reset=batch.is_reset)

    def _notify(self) -> None:
        """Notify listeners and live queries, after updating the indexes of every collection."""
        changes = [(rows, rows.collect_changes()) for rows in self._rows.values()]
        for rows, row_changes in changes:
            rows.notify(row_changes)
        for reevaluate in list(self._live_queries):
            self._run_callback(reevaluate)

    async def wait_for_txid(self, txid: str, *, timeout_s: float = 5.0) -> None:
        """Wait until a transaction's changes are visible in this database.

        Args:
            txid: The transaction ID, as returned by ``write`` or set in an event's ``txid`` header. Only the last
                10,000 observed IDs are remembered.
            timeout_s: How long to wait, in seconds.

        Raises:
            TxidNotObservedError: The timeout expired, or the database has stopped reading the stream.
        """
        if txid in self._observed_txids:
            return
        if not self.is_live:
            raise self._not_observed_error(txid)
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self._waiters.setdefault(txid, set())
        waiters.add(future)
        try:
            async with asyncio.timeout(timeout_s):
                await future
        except TxidNotObservedError:
            raise
        except TimeoutError:
            raise TxidNotObservedError(f"transaction {txid} was not observed within {timeout_s:g} s") from None
        finally:
            waiters.discard(future)
            if not waiters:
                self._waiters.pop(txid, None)

    def _not_observed_error(self, txid: str) -> TxidNotObservedError:
        error = TxidNotObservedError(
            f"transaction {txid} was not observed: the StreamDB is not reading {self.stream.path!r}"
        )
        error.__cause__ = self.failure
        return error

    def watch_query[T](self, query: Callable[[], T], callback: Callable[[T], None]) -> Watch:
        """Call a function with the result of a query, now and whenever the result changes.

        Args:
            query: A function that computes a result from the rows. It runs again after every change.
            callback: A function that receives the result. It must not block. A ``Rows`` or ``Index`` result is passed
                as a ``dict`` snapshot.

        Returns:
            A handle that stops the calls when it is closed or its ``with`` block ends.
        """
        last_result = [_snapshot(query())]
        callback(last_result[0])

        def reevaluate() -> None:
            result = _snapshot(query())
            if result != last_result[0]:
                last_result[0] = result
                callback(result)

        self._live_queries.append(reevaluate)
        return Watch(lambda: self._live_queries.remove(reevaluate))

    # --------------------------------------------------------------------------------------------------------- writing

    async def write(self, *events: Message, timeout_s: float = 5.0) -> str:
        """Append events as one atomic transaction, and wait until its changes are visible in this database.

        Args:
            events: Events created by a collection's ``insert``, ``update``, ``upsert`` or ``delete``, or ``RESET``.
            timeout_s: How long to wait for the transaction to be read back, in seconds. The append itself uses the
                client's timeout.

        Returns:
            The transaction ID.

        Raises:
            ClientClosedError: The database is not reading the stream. Nothing was written.
            TxidNotObservedError: The transaction was committed, but was not read back in time. Do not repeat it.
            OutcomeUnknownError: The transaction was not read back, and may or may not have been committed.
            DurableStreamError: The append failed; see ``Stream.append``.
        """
        self._check_live()
        txid, payload = _encode_transaction(events)
        await self._append_transaction(txid, payload, timeout_s)
        await self.wait_for_txid(txid, timeout_s=timeout_s)
        return txid

    async def _append_transaction(self, txid: str, events: bytes, timeout_s: float) -> None:
        try:
            await self.stream.append(events)
        except OutcomeUnknownError as unknown:
            try:
                # Reading the transaction back proves that it was committed.
                await self.wait_for_txid(txid, timeout_s=timeout_s)
            except TxidNotObservedError:
                raise unknown from None

    async def write_optimistic(
        self, *events: Message, send: Callable[[bytes], Awaitable[object]] | None = None, timeout_s: float = 5.0
    ) -> str:
        """Write a transaction like ``write``, but make its changes visible immediately.

        If the write fails, the changes are rolled back.

        Args:
            events: Events created by a collection's ``insert``, ``update``, ``upsert`` or ``delete``.
            send: A coroutine function that receives the events as a JSON array and has them appended, for example by a
                backend. Its exceptions propagate. By default, this database appends the events itself.
            timeout_s: How long to wait for the transaction to be read back, in seconds.

        Returns:
            The transaction ID.

        Raises:
            InvalidRowError: An event is malformed or does not match its collection. Nothing was applied or written.
            ClientClosedError: The database is not reading the stream. Nothing was written.
            TxidNotObservedError: The transaction was sent, but was not read back in time.
            OutcomeUnknownError: The transaction was not read back, and may or may not have been committed.
            DurableStreamError: The append failed; see ``Stream.append``.
        """
        self._check_live()
        txid, payload = _encode_transaction(events)
        parsed = parse_events(payload)
        self._new_batch(_raise_invalid_row).apply_events(parsed)
        self._optimistic.add(txid, parsed)
        self._notify()
        try:
            if send is None:
                await self._append_transaction(txid, payload, timeout_s)
            else:
                await send(payload)
            await self.wait_for_txid(txid, timeout_s=timeout_s)
        finally:
            if txid in self._optimistic:
                self._optimistic.roll_back(txid)
                self._notify()
        return txid

    def _check_live(self) -> None:
        if not self.is_live:
            advice = "Enter its context first" if self.failure is None else f"It has stopped: {self.failure}"
            message = f"the StreamDB is not reading {self.stream.path!r}; nothing was written. {advice}"
            raise ClientClosedError(message) from self.failure

    # ----------------------------------------------------------------------------------------------------- checkpoints

    def export(self) -> bytes:
        """Serialize the committed rows and the current offset. Optimistic changes are not included.

        Returns:
            A checkpoint, to pass as ``checkpoint`` to a later ``StreamDB``.
        """
        rows = {
            type_: {key: self._collections[type_].dump_row(row) for key, row in collection_rows.committed.items()}
            for type_, collection_rows in self._rows.items()
        }
        state = {
            "offset": self.offset,
            "stream": self._stream_id,
            "rows": rows,
            "invalid": [[type_, key, value] for (type_, key), value in self._invalid_rows.items()],
            "txids": list(self._observed_txids),
        }
        return json.dumps(state, separators=(",", ":")).encode()

    def _import(self, checkpoint: bytes) -> None:
        try:
            state = json.loads(checkpoint)
            for type_, rows in state["rows"].items():
                parse_row = self._collections[type_].parse_row
                self._rows[type_].apply_committed({key: parse_row(value) for key, value in rows.items()})
            batch = self._new_batch(lambda _: None)  # The current model may accept rows that were dropped.
            batch.apply_events(Change("upsert", type_, key, value) for type_, key, value in state.get("invalid", ()))
            self._store_rows(batch)
            self.offset = state["offset"]
            self._stream_id = state["stream"]
            self._observed_txids.update(dict.fromkeys(state["txids"]))
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise ValueError(f"invalid checkpoint for this schema: {error!r}") from None

    async def aclose(self) -> None:
        """Stop reading the stream. The rows remain readable, and pending waits for transactions fail."""
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.wait({self._reader})


def _encode_transaction(events: Iterable[Message]) -> tuple[str, bytes]:
    """Add a new transaction ID to each event. Return the ID and the events as a JSON array."""
    txid = uuid4().hex
    tagged = [{**event, "headers": {**event["headers"], "txid": txid}} for event in events]
    return txid, b"[" + b",".join(map(encode_json, tagged)) + b"]"


def _raise_invalid_row(malformed: Malformed) -> None:
    raise InvalidRowError(malformed.reason)


def _snapshot(result: Any) -> Any:
    """Copy a live view to a ``dict``. A live view always equals itself, so its changes would go undetected."""
    return dict(result) if isinstance(result, Rows | Index) else result
