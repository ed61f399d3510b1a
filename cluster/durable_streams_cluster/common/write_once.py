"""A write-once holder for a dependency that is created after its consumers."""


class WriteOnce[T]:
    """A value that is set once and read without waiting.

    A node's listeners accept requests before it has joined a cluster. They receive the services that depend on the
    cluster through this holder, and handle their absence explicitly.

    Attributes:
        value: None until :meth:`set` is called.
    """

    def __init__(self) -> None:
        self.value: T | None = None

    def set(self, value: T) -> None:
        """Set the value. Raises RuntimeError if it is already set."""
        if self.value is not None:
            raise RuntimeError("write-once value is already set")
        self.value = value
