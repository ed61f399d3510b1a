"""A write-once holder for a dependency that is created after its consumers."""

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")
U = TypeVar("U")


class WriteOnce(Generic[T]):
    """A value that is set once and read without waiting.

    A node's listeners accept requests before it has joined a cluster. They receive the services that depend on the
    cluster through this holder, and handle their absence explicitly.

    Attributes:
        value: None until :meth:`set` is called.
    """

    def __init__(self) -> None:
        self.value: T | None = None
        self._dependents: list[Callable[[T], None]] = []

    def set(self, value: T) -> None:
        """Set the value, and that of every holder derived with :meth:`map`."""
        if self.value is not None:
            raise RuntimeError("write-once value is already set")
        self.value = value
        for notify in self._dependents:
            notify(value)

    def map(self, select: Callable[[T], U | None]) -> "WriteOnce[U]":
        """Return a holder for ``select(value)``. It is set when this one is, unless ``select`` returns None."""
        derived = WriteOnce[U]()

        def propagate(value: T) -> None:
            if (selected := select(value)) is not None:
                derived.set(selected)

        if self.value is None:
            self._dependents.append(propagate)
        else:
            propagate(self.value)
        return derived
