"""Notification of changes to streams."""

from collections.abc import Callable, Collection, Iterable, Mapping

from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_cluster.streams.records import Record

AppendedRecords = Mapping[StreamRef, list[Record]]
"""The records that one write batch added to each stream, in order."""
ChangeListener = Callable[[Collection[str], AppendedRecords], None]


class StreamNotifier:
    """Registry of listeners for changes to the committed state."""

    def __init__(self) -> None:
        self._listeners: list[ChangeListener] = []
        self._listing_listeners: list[Callable[[Collection[str]], None]] = []
        self._metadata_listeners: list[Callable[[str, str], None]] = []
        self._reset_listeners: list[Callable[[], None]] = []

    def subscribe(self, listener: ChangeListener) -> None:
        """Call ``listener`` after each write batch, with the paths of the changed streams and their new records."""
        self._listeners.append(listener)

    def subscribe_to_listing(self, listener: Callable[[Collection[str]], None]) -> None:
        """Call ``listener`` after each write batch that creates or deletes streams, with their paths."""
        self._listing_listeners.append(listener)

    def subscribe_to_metadata(self, listener: Callable[[str, str], None]) -> None:
        """Call ``listener`` with the path and the JSON text after a write has stored a stream's user metadata."""
        self._metadata_listeners.append(listener)

    def subscribe_to_resets(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` when a snapshot replaces the state: any stream may have changed, appeared or vanished."""
        self._reset_listeners.append(listener)

    def notify(self, paths: Iterable[str], appended: AppendedRecords) -> None:
        """Report the changes of the batch that was just written."""
        distinct_paths = dict.fromkeys(paths)
        for listener in self._listeners:
            listener(distinct_paths, appended)

    def notify_listing(self, paths: Collection[str]) -> None:
        """Report the streams that the batch that was just written has created or deleted."""
        for listener in self._listing_listeners:
            listener(paths)

    def notify_metadata(self, path: str, user_metadata: str) -> None:
        """Report user metadata that the batch that was just written has stored."""
        for listener in self._metadata_listeners:
            listener(path, user_metadata)

    def notify_reset(self) -> None:
        """Report that a snapshot has replaced the state."""
        for listener in self._reset_listeners:
            listener()
