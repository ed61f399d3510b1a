"""A live database that loads a stream's rows and then follows its changes."""

import asyncio
import json
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from random import SystemRandom
from types import TracebackType
from typing import Any, Self, TypeVar, cast
from uuid import uuid4

from durable_streams_client._internal.encoding import message
from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import (
    ClientClosedError,
    DurableStreamError,
    InvalidRowError,
    NotSeenError,
    OutcomeUnknownError,
    RetentionGoneError,
    StreamNotFoundError,
)
from durable_streams_client.state.events import Event, Malformed, Message, read
from durable_streams_client.state.materialize import Fold, OnProblem
from durable_streams_client.state.rows import Index, Rows, Watch
from durable_streams_client.state.schema import Collection, StateSchema
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset, Page

T = TypeVar("T")

ASKED_S = 0.001
"""A pause that lets the request for the next page go out before decoding the current one blocks the event loop."""
SEEN = 10_000
"""The number of most recently observed transaction IDs that are remembered."""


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
        on_problem: OnProblem = lambda _: None,
    ) -> None:
        """Configure the database. It reads nothing until it is entered or ``preload`` is called.

        Args:
            stream: A JSON stream of State events.
            schema: The collections to materialize. Events of other types are ignored.
            checkpoint: The result of an earlier ``export`` with the same stream and schema. Reading resumes from its
                offset.
            on_problem: A function that is called for each message that is not a valid event, or whose value does not
                match its collection's model. Such messages are skipped.

        Raises:
            ValueError: The checkpoint is invalid or does not match the schema.
        """
        self.stream = stream
        self.failure: BaseException | None = None
        """The exception that stopped the background reader, if any."""
        self.offset: Offset = START
        """The offset up to which events have been applied."""
        self._identity = ""
        self._rows: dict[str, Rows[Any]] = {each.type: Rows(self._guard) for each in schema.collections.values()}
        self._collections = {each.type: each for each in schema.collections.values()}
        self._on_problem = on_problem
        self._seen: OrderedDict[str, None] = OrderedDict()
        self._waiting: dict[str, set[asyncio.Future[None]]] = {}
        self._expected: dict[str, Sequence[Event]] = {}
        """The events of optimistic writes that have not been read back yet, by transaction ID, in write order."""
        self._reading: asyncio.Task[None] | None = None
        self._loaded: asyncio.Future[None] | None = None
        self._questions: list[Callable[[], None]] = []
        if checkpoint is not None:
            self._import(checkpoint)

    def __getitem__(self, collection: Collection[T]) -> Rows[T]:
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

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def preload(self) -> None:
        """Load all existing rows, and start following the stream in the background.

        Entering the context calls this method. It can be called again after a failure or after ``aclose``.

        Raises:
            StreamNotFoundError: The stream does not exist.
            ClientClosedError: The database was closed before loading finished.
            DurableStreamError: A read failed; see ``Stream.read``.
        """
        if self._loaded is None or self._reading is None or self._reading.done():
            self._loaded = asyncio.get_running_loop().create_future()
            self._reading = asyncio.create_task(self._read(self._loaded), name=f"state of {self.stream.path}")
            self._reading.add_done_callback(self._ended)
        await asyncio.shield(self._loaded)

    @property
    def is_live(self) -> bool:
        """True while the background reader is running."""
        return self._reading is not None and not self._reading.done()

    def _ended(self, reading: asyncio.Task[None]) -> None:
        """Fail all waiters, because no more events will arrive."""
        self.failure = None if reading.cancelled() else reading.exception()
        if self._loaded is not None and not self._loaded.done():
            self._loaded.set_exception(self.failure or ClientClosedError("the StreamDB was closed while loading"))
            self._loaded.exception()  # Mark it as retrieved, in case there is no waiter.
        for txid, waiting in self._waiting.items():
            for each in waiting:
                if not each.done():
                    each.set_exception(self._unseen(txid))

    async def _read(self, loaded: "asyncio.Future[None]") -> None:
        backoff = Backoff(SystemRandom().random)
        while True:
            try:
                await self._load()
            except DurableStreamError as error:
                if not loaded.done() or not error.retryable:
                    raise
                await asyncio.sleep(backoff.wait_s(getattr(error, "retry_after_s", 0.0)))
                continue
            if not loaded.done():
                loaded.set_result(None)
            backoff.reset()
            async with self.stream.follow(self.offset) as pages:
                try:
                    async for page in pages:
                        fold = self._fold()
                        fold.read(page.data)
                        self._commit(fold, page)
                except (RetentionGoneError, StreamNotFoundError):
                    continue  # Reloading handles both a recreated stream and one whose old data was removed.
            return

    async def _load(self) -> None:
        """Read up to the tail, and then apply all changes atomically."""
        fold, offset, identity = self._fold(), self.offset, self._identity
        coming = self._ask(offset)
        try:
            while True:
                try:
                    page: Page | None = await coming
                except RetentionGoneError:
                    if offset == START:
                        raise
                    page = None
                if page is None or (identity and page.stream and page.stream != identity):
                    fold, offset, identity = self._fold(anew=True), START, ""
                    coming = self._ask(offset)
                    continue
                offset, identity = page.next_offset, page.stream or identity
                if not page.up_to_date:
                    coming = self._ask(offset)
                    await asyncio.sleep(ASKED_S)
                if page.bodies:
                    fold.read(page.data)
                if page.up_to_date:
                    self._commit(fold, page)
                    return
        finally:
            coming.cancel()

    def _ask(self, offset: Offset) -> "asyncio.Task[Page]":
        """Start reading a page in the background."""
        page = asyncio.create_task(self.stream.read(offset))
        page.add_done_callback(lambda page: page.cancelled() or page.exception())  # Mark a failure as retrieved.
        return page

    def _fold(self, told: OnProblem | None = None, *, anew: bool = False) -> Fold:
        stored = {type_: rows.stored for type_, rows in self._rows.items()}
        return Fold(self._collections, stored, told or self._problem, anew=anew)

    def _problem(self, problem: Malformed) -> None:
        self._guard(lambda: self._on_problem(problem))

    def _guard(self, call: Callable[[], object]) -> None:
        """Run a user callback, and report its exception to the event loop's exception handler."""
        try:
            call()
        except Exception as error:
            what = f"StreamDB callback failed for stream {self.stream.path!r}"
            asyncio.get_running_loop().call_exception_handler({"message": what, "exception": error})

    # -------------------------------------------------------------------------------------------------------- applying

    def _commit(self, fold: Fold, page: Page) -> None:
        """Apply the changes staged up to the end of ``page``, and then wake the waiters of their transactions."""
        self.offset, self._identity = page.next_offset, page.stream or self._identity
        for type_, rows in self._rows.items():
            rows.store(fold.changed[type_], anew=fold.anew)
        if self._expected:
            for txid in fold.txids:
                self._expected.pop(txid, None)
            self._expect()
        self._show()
        for txid in fold.txids:
            self._seen[txid] = None
            for each in self._waiting.get(txid, ()):
                if not each.done():
                    each.set_result(None)
        while len(self._seen) > SEEN:
            self._seen.popitem(last=False)

    def _expect(self) -> None:
        """Recompute the optimistic rows, which depend on the committed rows that they overlay."""
        over = self._fold(lambda _: None)
        for events in self._expected.values():
            over.take(events)
        for type_, rows in self._rows.items():
            rows.expect(over.changed[type_])

    def _show(self) -> None:
        """Notify listeners and live queries, after updating the indexes of every collection."""
        changes = [(rows, rows.settle()) for rows in self._rows.values()]
        for rows, each in changes:
            rows.tell(each)
        for look in list(self._questions):
            self._guard(look)

    async def seen(self, txid: str, *, timeout_s: float = 5.0) -> None:
        """Wait until a transaction's changes are visible in this database.

        Args:
            txid: The transaction ID, as returned by ``write`` or set in an event's ``txid`` header. Only the last
                10,000 observed IDs are remembered.
            timeout_s: How long to wait, in seconds.

        Raises:
            NotSeenError: The timeout expired, or the database has stopped reading the stream.
        """
        if txid in self._seen:
            return
        if not self.is_live:
            raise self._unseen(txid)
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault(txid, set())
        waiting.add(future)
        try:
            async with asyncio.timeout(timeout_s):
                await future
        except NotSeenError:
            raise
        except TimeoutError:
            raise NotSeenError(f"transaction {txid} was not observed within {timeout_s:g} s") from None
        finally:
            waiting.discard(future)
            if not waiting:
                self._waiting.pop(txid, None)

    def _unseen(self, txid: str) -> NotSeenError:
        error = NotSeenError(f"transaction {txid} was not observed: the StreamDB is not reading {self.stream.path!r}")
        error.__cause__ = self.failure
        return error

    def live(self, query: Callable[[], T], told: Callable[[T], None]) -> Watch:
        """Call a function with the result of a query, now and whenever the result changes.

        Args:
            query: A function that computes a result from the rows. It runs again after every change.
            told: A function that receives the result. It must not block. A ``Rows`` or ``Index`` result is passed as a
                ``dict`` snapshot.

        Returns:
            A handle that stops the calls when it is closed or its ``with`` block ends.
        """
        newest = [_as_it_is(query())]
        told(newest[0])

        def look() -> None:
            answer = _as_it_is(query())
            if answer != newest[0]:
                newest[0] = answer
                told(answer)

        self._questions.append(look)
        return Watch(lambda: self._questions.remove(look))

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
            NotSeenError: The transaction was committed, but was not read back in time. Do not repeat it.
            OutcomeUnknownError: The transaction was not read back, and may or may not have been committed.
            DurableStreamError: The append failed; see ``Stream.append``.
        """
        self._check_live()
        txid, marked = _marked(events)
        await self._store(txid, marked, timeout_s)
        await self.seen(txid, timeout_s=timeout_s)
        return txid

    async def _store(self, txid: str, events: bytes, timeout_s: float) -> None:
        try:
            await self.stream.append(events)
        except OutcomeUnknownError as unknown:
            try:
                await self.seen(txid, timeout_s=timeout_s)  # Reading the transaction back proves that it was committed.
            except NotSeenError:
                raise unknown from None

    async def expect(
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
            NotSeenError: The transaction was sent, but was not read back in time.
            OutcomeUnknownError: The transaction was not read back, and may or may not have been committed.
            DurableStreamError: The append failed; see ``Stream.append``.
        """
        self._check_live()
        txid, marked = _marked(events)
        expected = read(marked)
        self._fold(_refuse).take(expected)
        self._expected[txid] = expected
        self._expect()
        self._show()
        try:
            await (self._store(txid, marked, timeout_s) if send is None else send(marked))
            await self.seen(txid, timeout_s=timeout_s)
        finally:
            if self._expected.pop(txid, None) is not None:
                self._expect()
                self._show()
        return txid

    def _check_live(self) -> None:
        if not self.is_live:
            what = f"the StreamDB is not reading {self.stream.path!r}; nothing was written. Enter its context first"
            raise ClientClosedError(what) from self.failure

    # ----------------------------------------------------------------------------------------------------- checkpoints

    def export(self) -> bytes:
        """Serialize the committed rows and the current offset. Optimistic changes are not included.

        Returns:
            A checkpoint, to pass as ``checkpoint`` to a later ``StreamDB``.
        """
        rows = {
            type_: {key: self._collections[type_].plain(row) for key, row in each.stored.items()}
            for type_, each in self._rows.items()
        }
        state = {"offset": self.offset, "stream": self._identity, "rows": rows, "seen": list(self._seen)}
        return json.dumps(state, separators=(",", ":")).encode()

    def _import(self, checkpoint: bytes) -> None:
        try:
            state = json.loads(checkpoint)
            for type_, rows in state["rows"].items():
                read_ = self._collections[type_].read
                self._rows[type_].store({key: read_(value) for key, value in rows.items()})
            self.offset, self._identity = state["offset"], state["stream"]
            self._seen.update(dict.fromkeys(state["seen"]))
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise ValueError(f"invalid checkpoint for this schema: {error!r}") from None

    async def aclose(self) -> None:
        """Stop reading the stream. The rows remain readable, and pending waits for transactions fail."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait({self._reading})


def _marked(events: Iterable[Message]) -> tuple[str, bytes]:
    """Add a new transaction ID to each event. Return the ID and the events as a JSON array."""
    txid = uuid4().hex
    marked = [{**each, "headers": {**each["headers"], "txid": txid}} for each in events]
    return txid, b"[" + b",".join(map(message, marked)) + b"]"


def _refuse(problem: Malformed) -> None:
    raise InvalidRowError(problem.why)


def _as_it_is(answer: Any) -> Any:
    """Copy a live view to a ``dict``. A live view always equals itself, so its changes would go undetected."""
    return dict(answer) if isinstance(answer, Rows | Index) else answer
