"""The hand-written base classes of ``state.sync``. See ``durable_streams_client._blocking.bases`` for the rules."""

from collections.abc import Callable, Mapping
from typing import TypeVar

from durable_streams_client._blocking.bases import Wrapper
from durable_streams_client._blocking.loop_thread import LoopThread
from durable_streams_client.state import db, rows

T = TypeVar("T")


class Rows(Wrapper[rows.Rows[T]], Mapping[str, T]):
    """A live, read-only mapping from keys to rows. Iteration uses a snapshot, so concurrent changes are safe."""

    def _where(self, predicate: Callable[[T], bool]) -> list[T]:
        # The predicate runs on the caller's thread, so it may block.
        return [row for row in self.values() if predicate(row)]


class StreamDB(Wrapper[db.StreamDB]):
    """A live view of a stream's rows, grouped into the collections of a schema.

    Entering the context loads all existing rows. Later appends are applied as they arrive, each one atomically.
    """


def wrap_watch(loop: LoopThread, watch: rows.Watch) -> rows.Watch:
    """Return a handle that closes ``watch`` on the loop's thread."""
    return rows.Watch(lambda: loop.call(watch.close))
