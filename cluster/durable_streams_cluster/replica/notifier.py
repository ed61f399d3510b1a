"""Notification of changes to streams."""

from collections.abc import Callable, Iterable


class StreamNotifier:
    """Registry of callbacks to run when a stream changes.

    A notification carries no data. To miss no change, register first and then read the stream.
    """

    def __init__(self) -> None:
        self._waiting: dict[str, dict[object, Callable[[], None]]] = {}
        self._listeners: list[Callable[[str], None]] = []
        self._reset_listeners: list[Callable[[], None]] = []

    def subscribe(self, listener: Callable[[str], None]) -> None:
        """Call ``listener`` with the path of every stream that changes."""
        self._listeners.append(listener)

    def subscribe_to_resets(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` when a snapshot replaces the state: any stream may have changed, appeared or vanished."""
        self._reset_listeners.append(listener)

    def register(self, path: str, key: object, wake: Callable[[], None]) -> None:
        """Call ``wake`` on every change of ``path`` until ``remove`` is called with the same key."""
        self._waiting.setdefault(path, {})[key] = wake

    def remove(self, path: str, key: object) -> None:
        """Remove a registration if it exists."""
        waiting = self._waiting.get(path)
        if waiting is not None:
            waiting.pop(key, None)
            if not waiting:
                del self._waiting[path]

    @property
    def paths(self) -> list[str]:
        """The paths that have registrations."""
        return list(self._waiting)

    def notify(self, paths: Iterable[str]) -> list[Callable[[], None]]:
        """Call the listeners once per distinct path, and return the registered callbacks for the caller to run."""
        changed = dict.fromkeys(paths)
        for listener in self._listeners:
            for path in changed:
                listener(path)
        return [callback for path in changed for callback in self._waiting.get(path, {}).values()]

    def notify_all(self) -> list[Callable[[], None]]:
        """Like ``notify``, after a snapshot has replaced the state."""
        for listener in self._reset_listeners:
            listener()
        return self.notify(self.paths)
