"""A bounded cache of values that are computed from a path."""

from collections.abc import Callable

MAX_CACHED_PATHS = 16_384
"""The number of entries at which the cache is cleared."""
MAX_CACHED_PATH_LENGTH = 256
"""The value of a longer path is computed for every lookup."""


class PathCache[P: (str, bytes), T](dict[P, T]):
    """A map that computes its missing entries. Unlike a method, a hit costs no Python call.

    A lookup raises whatever ``compute`` raises, and then caches nothing.
    """

    def __init__(self, compute: Callable[[P], T]) -> None:
        self._compute: Callable[[P], T] = compute

    def __missing__(self, path: P) -> T:
        value = self._compute(path)
        if len(path) <= MAX_CACHED_PATH_LENGTH:
            if len(self) >= MAX_CACHED_PATHS:
                self.clear()
            self[path] = value
        return value
