"""The hand-written base classes of ``state.sync``. See ``durable_streams_client._blocking.bases`` for the rules."""

from collections.abc import Callable, Mapping

from durable_streams_client._blocking.bases import Wrapper
from durable_streams_client._blocking.loop_thread import LoopThread
from durable_streams_client._internal.threads import yield_to_greenlets
from durable_streams_client.state import db, rows


class Rows[T](Wrapper[rows.Rows[T]], Mapping[str, T]):
    """A live, read-only mapping from keys to rows. Iteration uses a snapshot, so concurrent changes are safe."""

    def __getitem__(self, key: str) -> T:
        row: T = self._read(lambda: self.inner.get(key, rows.MISSING))
        if row is rows.MISSING:
            raise KeyError(key)
        return row

    def __contains__(self, key: object) -> bool:
        return self._read(lambda: key in self.inner)

    def __len__(self) -> int:
        return self._read(self.inner.__len__)

    def _read[R](self, read: Callable[[], R]) -> R:
        """Read on the caller's thread, unless the rows have changed since the last read on the loop.

        The first read after a change waits for the loop, so no caller sees a part of an append.
        """
        if self.loop.is_current_thread():
            return read()
        self.loop.check_usable()
        yield_to_greenlets()
        if (permit := self.inner._read_permit) is not None:
            result = read()
            if self.inner._read_permit is permit:
                return result

        def permit_and_read() -> R:
            self.inner._read_permit = self.inner._read_permit or object()
            return read()

        return self.loop.call(permit_and_read)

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
