"""A bounded cache of values that are computed from a path."""

from collections.abc import Callable
from typing import AnyStr, TypeVar

MAX_CACHED_PATHS = 16_384
"""The number of entries at which the cache is cleared."""
MAX_CACHED_PATH_LENGTH = 256
"""The value of a longer path is computed for every lookup."""

T = TypeVar("T")


class PathCache(dict[AnyStr, T]):
    """A map that computes its missing entries. Unlike a method, a hit costs no Python call.

    A lookup raises whatever ``compute`` raises, and then caches nothing.
    """

    def __init__(self, compute: Callable[[AnyStr], T]) -> None:
        self._compute: Callable[[AnyStr], T] = compute

    def __missing__(self, path: AnyStr) -> T:
        value = self._compute(path)
        if len(path) <= MAX_CACHED_PATH_LENGTH:
            if len(self) >= MAX_CACHED_PATHS:
                self.clear()
            self[path] = value
        return value
