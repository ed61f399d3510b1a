"""The watches on a node's streams, which receive applied appends without reading the store."""

from collections.abc import Callable, Collection

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.api.watch import NotificationQueue, Notify
from durable_streams_cluster.replica.notifier import AppendedRecords, StreamNotifier
from durable_streams_cluster.telemetry.metrics import Metrics


class LocalWatches:
    """The ``WatchRegistry`` of a node that holds a replica."""

    def __init__(
        self, notifier: StreamNotifier, build_page: Callable[[str, AppendedRecords], Page | None], metrics: Metrics
    ) -> None:
        """Subscribe to ``notifier``. ``build_page`` returns the page of a stream's new records, if it has any."""
        self._build_page = build_page
        self._metrics = metrics
        self._watches: dict[str, dict[object, Notify]] = {}
        self._queue = NotificationQueue(metrics.delivery_sampler)
        notifier.subscribe(self._on_changes)
        notifier.subscribe_to_resets(lambda: self._on_changes(self.paths, {}))

    @property
    def paths(self) -> list[str]:
        """The paths that have a watch."""
        return list(self._watches)

    def register(self, path: str, token: object, notify: Notify) -> None:
        """Call ``notify`` on every change of ``path`` until ``remove`` is called with the same token."""
        self._watches.setdefault(path, {})[token] = notify

    def remove(self, path: str, token: object) -> None:
        """Remove a registration if it exists."""
        watches = self._watches.get(path)
        if watches is not None:
            watches.pop(token, None)
            if not watches:
                del self._watches[path]

    def _on_changes(self, paths: Collection[str], appended: AppendedRecords) -> None:
        committed_ns = self._metrics.step_started_ns
        for path in paths:
            watches = self._watches.get(path)
            if watches is not None:
                self._queue.put(path, watches, self._build_page(path, appended) if appended else None, committed_ns)
        self._queue.deliver()
