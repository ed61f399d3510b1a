"""The view of a ``Stream`` that its producers and consumers need."""

from typing import Protocol


class StreamHandle(Protocol):
    """A stream's path, and the content type that a handle shares with its producers and consumers."""

    path: str
    content_type: str | None

    async def get_content_type(self) -> str:
        """Return the content type, fetching it if it is not known yet."""
        ...
