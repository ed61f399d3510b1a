"""Tracking of the data that a consumer has delivered to its caller. Performs no I/O."""

import codecs
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from durable_streams_client.types import Offset, Page


class DeliveryCursor:
    """The position of a consumer's caller, and the fetched page that the caller has not completely received.

    Every iterator of the asyncio and blocking consumers takes its items from here. The position passes a page only as
    the page's last item is delivered. A commit therefore never covers undelivered data, and neither a ``break`` nor a
    decoding error loses the rest of a page.

    The position is never a count of messages within a page. After compaction or retention, a read from the same offset
    can return different messages, and skipping a count would drop some that were never delivered.

    Attributes:
        offset: The offset before which all data is delivered, or None until the start offset is resolved.
        up_to_date: Whether the last delivered page reached the stream's tail.
        lag_bytes: The number of bytes after the last delivered page, if the server reported it.
        closed: Whether the last page of a closed stream is delivered.
    """

    def __init__(self, offset: Offset | None) -> None:
        self.offset = offset
        self.up_to_date = False
        self.lag_bytes: int | None = None
        self.closed = False
        self._page: Page | None = None
        self._messages: deque[Any] = deque()
        """The undelivered messages of the page, once it is decoded."""
        self._decoder: codecs.IncrementalDecoder | None = None
        self._encoding = ""

    @property
    def has_page(self) -> bool:
        """Whether a page awaits delivery."""
        return self._page is not None

    def add(self, page: Page) -> None:
        """Hold the next page, which may be empty, for delivery."""
        assert self._page is None, "the previous page must be delivered first"
        self._page = page
        self.up_to_date = False
        if not self._partial_character():
            self.offset = page.offset

    def take_page(self) -> Iterator[Page]:
        """Deliver the whole page, unless it is empty. This repeats any messages that ``take_messages`` delivered."""
        page = self._finish_text()
        self._advance(page)
        if page.bodies:
            yield page

    def take_text(self, encoding: str) -> Iterator[str]:
        """Deliver the complete characters of the page, if it has any. Raises UnicodeDecodeError."""
        if self._decoder is None or encoding != self._encoding:
            self._finish_text()
            self._decoder = codecs.getincrementaldecoder(encoding)()
            self._encoding = encoding
        page = self._page
        assert page is not None
        text = self._decoder.decode(page.data if page.bodies else b"", final=page.closed)
        self._advance(page)
        if text:
            yield text

    def take_messages(self) -> Iterator[Any]:
        """Deliver the page's remaining messages. Raises ValueError if it is not a JSON page."""
        if not self._messages:
            page = self._finish_text()
            if page.bodies:
                self._messages.extend(page.json())
            if not self._messages:
                self._advance(page)
        while self._messages:
            message = self._messages.popleft()
            if not self._messages:
                assert self._page is not None
                self._advance(self._page)
            yield message

    def _partial_character(self) -> bytes:
        """Return the bytes at the end of the decoded text that do not form a character yet."""
        return self._decoder.getstate()[0] if self._decoder is not None else b""

    def _finish_text(self) -> Page:
        """Discard the text decoder, and return the page with the decoder's undelivered bytes prepended."""
        assert self._page is not None
        if partial := self._partial_character():
            self._page = replace(self._page, bodies=(partial, *self._page.bodies))
        self._decoder = None
        return self._page

    def _advance(self, page: Page) -> None:
        self._page = None
        self._messages.clear()
        self.up_to_date = page.up_to_date
        self.lag_bytes = page.lag_bytes
        self.closed = page.closed
        if not self._partial_character():  # Otherwise a restart would begin in the middle of a character.
            self.offset = page.next_offset
