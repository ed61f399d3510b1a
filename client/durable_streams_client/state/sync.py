"""The same for programs without an event loop: rows that a thread keeps up to date.

    from durable_streams_client.state.sync import StreamDB
    from durable_streams_client.sync import Client

    with Client() as client, StreamDB(client.stream("room/1"), Room) as db:
        db.write(Room.users.upsert(User("kyle", online=True)))
        print(db[Room.users]["kyle"])

Names and arguments are those of ``durable_streams_client.state``. What is called back (``subscribe``, ``live``,
``on_problem``) is called in that thread, and must not wait.
"""

from collections.abc import Callable, Iterator, Mapping
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from durable_streams_client import sync
from durable_streams_client.state import db
from durable_streams_client.state.events import Message
from durable_streams_client.state.materialize import OnProblem
from durable_streams_client.state.rows import Listener, Watch
from durable_streams_client.state.rows import Rows as InnerRows
from durable_streams_client.state.schema import Collection, StateSchema
from durable_streams_client.sync import LoopThread

__all__ = ["Rows", "StreamDB"]

T = TypeVar("T")


class Rows(Mapping[str, T], Generic[T]):
    """See ``durable_streams_client.state.Rows``."""

    def __init__(self, loop: LoopThread, inner: InnerRows[T]) -> None:
        self._loop, self._inner = loop, inner

    def __getitem__(self, key: str) -> T:
        return self._loop.call(lambda: self._inner[key])

    def __iter__(self) -> Iterator[str]:
        return self._loop.call(lambda: iter(self._inner))

    def __len__(self) -> int:
        return self._loop.call(lambda: len(self._inner))

    def items(self) -> Any:
        """Keys and rows, of one moment."""
        return self._loop.call(self._inner.items)

    def values(self) -> Any:
        """All rows, of one moment."""
        return self._loop.call(self._inner.values)

    def where(self, fits: Callable[[T], bool]) -> list[T]:
        """Those that fit."""
        return [each for each in self.values() if fits(each)]

    def subscribe(self, told: Listener[T], *, initial: bool = False) -> Watch:
        """See ``durable_streams_client.state.Rows.subscribe``."""
        return _there(self._loop, lambda: self._inner.subscribe(told, initial=initial))


class StreamDB:
    """See ``durable_streams_client.state.StreamDB``."""

    def __init__(
        self,
        stream: sync.Stream,
        schema: type[StateSchema],
        *,
        checkpoint: bytes | None = None,
        on_problem: OnProblem = lambda _: None,
    ) -> None:
        self._loop = stream.loop
        self._inner = db.StreamDB(stream.inner, schema, checkpoint=checkpoint, on_problem=on_problem)

    def __getitem__(self, collection: Collection[T]) -> Rows[T]:
        return Rows(self._loop, self._inner[collection])

    def write(self, *events: Message, timeout_s: float = 5.0) -> str:
        """See ``durable_streams_client.state.StreamDB.write``."""
        return self._loop.run(self._inner.write(*events, timeout_s=timeout_s))

    def seen(self, txid: str, *, timeout_s: float = 5.0) -> None:
        """See ``durable_streams_client.state.StreamDB.seen``."""
        self._loop.run(self._inner.seen(txid, timeout_s=timeout_s))

    def live(self, query: Callable[[], T], told: Callable[[T], None]) -> Watch:
        """See ``durable_streams_client.state.StreamDB.live``."""
        return _there(self._loop, lambda: self._inner.live(query, told))

    def export(self) -> bytes:
        """See ``durable_streams_client.state.StreamDB.export``."""
        return self._loop.call(self._inner.export)

    def close(self) -> None:
        """See ``durable_streams_client.state.StreamDB.aclose``."""
        self._loop.run(self._inner.aclose())

    def __enter__(self) -> Self:
        self._loop.run(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _there(loop: LoopThread, begin: Callable[[], Watch]) -> Watch:
    """Something that begins and ends in the thread of the rows."""
    watch = loop.call(begin)
    return Watch(lambda: loop.call(watch.close))
