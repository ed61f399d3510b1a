"""The rows of a stream, live: read to its end, and then as they come."""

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
"""So long it takes to ask for the next page; it comes while the last one is taken apart, which holds the event loop."""
SEEN = 10_000
"""Transactions that are remembered once they were seen."""


class StreamDB:
    """The rows of a stream, in the collections of its schema.

    ::

        async with StreamDB(client.stream("room/1"), Room) as db:
            print(db[Room.users]["kyle"])
            await db.write(Room.users.upsert(User(id="kyle", online=True)))     # and here it is

    Entered, it has all that was there. What is appended is shown as it comes, each append as a whole.
    """

    def __init__(
        self,
        stream: Stream,
        schema: type[StateSchema],
        *,
        checkpoint: bytes | None = None,
        on_problem: OnProblem = lambda _: None,
    ) -> None:
        """Nothing is read yet.

        Args:
            stream: of JSON.
            schema: its collections; rows of other types are passed over.
            checkpoint: what ``export`` gave of the same stream and schema: it goes on from there.
            on_problem: is told of what is no event, or no row of its collection. It changes nothing.

        Raises:
            ValueError: the checkpoint is none of this schema.
        """
        self.stream = stream
        self.failure: BaseException | None = None
        """Why it is not live any more, if it ended by itself and the stream did not."""
        self.offset: Offset = START
        """Up to where the stream is shown."""
        self._identity = ""
        self._rows: dict[str, Rows[Any]] = {each.type: Rows(self._guard) for each in schema.collections.values()}
        self._collections = {each.type: each for each in schema.collections.values()}
        self._on_problem = on_problem
        self._seen: OrderedDict[str, None] = OrderedDict()
        self._waiting: dict[str, set[asyncio.Future[None]]] = {}
        self._expected: dict[str, Sequence[Event]] = {}
        """What is shown before it is stored, by transaction, in order."""
        self._reading: asyncio.Task[None] | None = None
        self._loaded: asyncio.Future[None] | None = None
        self._questions: list[Callable[[], None]] = []
        if checkpoint is not None:
            self._import(checkpoint)

    def __getitem__(self, collection: Collection[T]) -> Rows[T]:
        """The rows of one collection."""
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
        """Return when all is shown that is there; from then on it is live. Raises what ``Stream.read`` does."""
        if self._loaded is None or self._reading is None or self._reading.done():
            self._loaded = asyncio.get_running_loop().create_future()
            self._reading = asyncio.create_task(self._read(self._loaded), name=f"state of {self.stream.path}")
            self._reading.add_done_callback(self._ended)
        await asyncio.shield(self._loaded)

    @property
    def is_live(self) -> bool:
        """What comes is shown."""
        return self._reading is not None and not self._reading.done()

    def _ended(self, reading: asyncio.Task[None]) -> None:
        """Nothing more comes: whoever waits for something waits in vain."""
        self.failure = None if reading.cancelled() else reading.exception()
        if self._loaded is not None and not self._loaded.done():
            self._loaded.set_exception(self.failure or ClientClosedError("it was closed while it began"))
            self._loaded.exception()  # Perhaps nobody waits any more.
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
                    continue  # To load again tells whether another stream is there, or what is kept of this one.
            return

    async def _load(self) -> None:
        """Read to the end, and show it at once."""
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
        """Ask for a page."""
        page = asyncio.create_task(self.stream.read(offset))
        page.add_done_callback(lambda page: page.cancelled() or page.exception())  # Perhaps nobody waits any more.
        return page

    def _fold(self, told: OnProblem | None = None, *, anew: bool = False) -> Fold:
        stored = {type_: rows.stored for type_, rows in self._rows.items()}
        return Fold(self._collections, stored, told or self._problem, anew=anew)

    def _problem(self, problem: Malformed) -> None:
        self._guard(lambda: self._on_problem(problem))

    def _guard(self, call: Callable[[], object]) -> None:
        """Call what a user wrote; what it raises is told to the event loop, as of its own callbacks."""
        try:
            call()
        except Exception as error:
            what = f"a callback of the state of {self.stream.path!r} failed"
            asyncio.get_running_loop().call_exception_handler({"message": what, "exception": error})

    # --------------------------------------------------------------------------------------------------------- showing

    def _commit(self, fold: Fold, page: Page) -> None:
        """Show what was read up to the end of ``page``, and then let those go on who wait for it."""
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
        """What is expected lies over what is stored, and is another row when that is."""
        over = self._fold(lambda _: None)
        for events in self._expected.values():
            over.take(events)
        for type_, rows in self._rows.items():
            rows.expect(over.changed[type_])

    def _show(self) -> None:
        """Tell whoever asked, once everything is as it should be."""
        changes = [(rows, rows.settle()) for rows in self._rows.values()]
        for rows, each in changes:
            rows.tell(each)
        for look in list(self._questions):
            self._guard(look)

    async def seen(self, txid: str, *, timeout_s: float = 5.0) -> None:
        """Return when the rows of a transaction are shown. Raises NotSeenError: they are not, or never will be."""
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
            raise NotSeenError(f"transaction {txid} was not seen within {timeout_s:g} s") from None
        finally:
            waiting.discard(future)
            if not waiting:
                self._waiting.pop(txid, None)

    def _unseen(self, txid: str) -> NotSeenError:
        error = NotSeenError(f"transaction {txid} was not seen, and nothing more is read of {self.stream.path!r}")
        error.__cause__ = self.failure
        return error

    def live(self, query: Callable[[], T], told: Callable[[T], None]) -> Watch:
        """Be told what a question answers, now and whenever that changes, until the context ends."""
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
        """Append events as one transaction, all or none, and return when its rows are shown here; its id.

        Raises:
            ClientClosedError: this is not live, and nothing was written.
            NotSeenError: it is stored, and was not seen.
            OutcomeUnknownError: it was not seen, and may be stored or not.
            DurableStreamError: as of ``Stream.append``.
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
                await self.seen(txid, timeout_s=timeout_s)  # Whoever reads the stream knows.
            except NotSeenError:
                raise unknown from None

    async def expect(
        self, *events: Message, send: Callable[[bytes], Awaitable[object]] | None = None, timeout_s: float = 5.0
    ) -> str:
        """The same, but what these events say is shown at once; if it does not come to be, all is as it was.

        ``send`` takes the events, an array of JSON, and sees to it that they are appended, by a backend say; None: they
        are appended here. Raises what it raises, too.

        Raises:
            InvalidRowError: one of them is no event, or no row of its collection; nothing was shown or written.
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
            what = f"nothing is read of {self.stream.path!r}: enter its StreamDB first. Nothing was written"
            raise ClientClosedError(what) from self.failure

    # ----------------------------------------------------------------------------------------------------- checkpoints

    def export(self) -> bytes:
        """All rows, and up to where they go: what a next one can begin with (``checkpoint``)."""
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
            raise ValueError(f"this is no checkpoint of these collections: {error!r}") from None

    async def aclose(self) -> None:
        """Read no more; whoever waits for a transaction is told. The rows stay as they are."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait({self._reading})


def _marked(events: Iterable[Message]) -> tuple[str, bytes]:
    """The id of a transaction, and its events, as an array."""
    txid = uuid4().hex
    marked = [{**each, "headers": {**each["headers"], "txid": txid}} for each in events]
    return txid, b"[" + b",".join(map(message, marked)) + b"]"


def _refuse(problem: Malformed) -> None:
    raise InvalidRowError(problem.why)


def _as_it_is(answer: Any) -> Any:
    """What is always up to date never differs from itself."""
    return dict(answer) if isinstance(answer, Rows | Index) else answer
