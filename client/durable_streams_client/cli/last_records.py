"""The exact selection of a stream's last messages or lines, for ``-n`` of ``read`` and ``tail``.

The server returns whole appends, so the selection reads pages backwards until it has enough, and drops the excess.
"""

import re
from dataclasses import dataclass, replace
from typing import NamedTuple, Self

from durable_streams_client._internal.encoding import split_messages
from durable_streams_client.errors import RetentionGoneError
from durable_streams_client.streams.stream import MAX_READ_COUNT, Stream
from durable_streams_client.types import Offset, Page, is_json

MAX_LINE_MIB = 16
"""The size at which a line is cut. It is the default of ``max-append-bytes``."""
_MAX_LINE_BYTES = MAX_LINE_MIB * 1024 * 1024
_NDJSON_TYPE = re.compile(r"application/(x-)?(ndjson|jsonl|jsonlines)")
_UTF8_CONTINUATION = re.compile(rb"[\x80-\xbf]{0,3}")
_POSITION = re.compile(r"(?P<offset>[0-9]{16}_[0-9]{16})(\+(?P<skip>[0-9]{1,16}))?")


class RecordPosition(NamedTuple):
    """A position that may be inside an append. Its text form is ``OFFSET`` or ``OFFSET+SKIP``."""

    offset: Offset
    skip: int = 0
    """The number of JSON messages, or else bytes, of the append at ``offset`` that precede the position."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the value of ``--before``. Raises ValueError if it is malformed."""
        match = _POSITION.fullmatch(text)
        if match is None:
            raise ValueError(f"cannot read before {text!r}: it is not an offset; use the value that `read -n` printed")
        return cls(match["offset"], int(match["skip"] or 0))

    def __str__(self) -> str:
        return f"{self.offset}+{self.skip}" if self.skip else self.offset


@dataclass(frozen=True, slots=True)
class Selection:
    """The selected messages or lines."""

    page: Page
    """All selected data. Its offsets are the text forms of positions."""
    start: RecordPosition
    is_line_cut: bool = False
    """Whether the first line lacks its beginning, because it is longer than ``MAX_LINE_MIB``."""


def has_records(content_type: str) -> bool:
    """Return whether a stream of this type consists of JSON messages or of lines."""
    media_type = content_type.partition(";")[0].strip().lower()
    return is_json(media_type) or media_type.startswith("text/") or _NDJSON_TYPE.fullmatch(media_type) is not None


async def select_last(stream: Stream, tail: Page, count: int, before: str | None) -> Selection:
    """Return the last ``count`` messages or lines before a position.

    Args:
        stream: A stream for which ``has_records`` is true.
        tail: The empty page at the stream's tail.
        count: The number of messages or lines. Only LF ends a line, and an unfinished last line counts.
        before: The text form of the position, or None for the tail.

    Raises:
        ValueError: ``before`` is not a position in this stream.
        RetentionGoneError: The data at ``before`` is no longer retained.
    """
    end = RecordPosition(tail.next_offset) if before is None else RecordPosition.parse(before)
    empty = replace(tail, offset=str(end), next_offset=str(end), closed=tail.closed and str(end) == tail.next_offset)
    if count == 0:
        return Selection(empty, end)
    reader = _BackwardReader(stream, end)
    select = _select_messages if tail.is_json else _select_lines
    return await select(reader, count, empty)


async def read_from(stream: Stream, start: RecordPosition, limit: int) -> Page:
    """Read one page from a position. It ends with the append that brings it to ``limit`` messages or appends."""
    page = await stream.read(start.offset, limit=limit)
    if not start.skip:
        return page
    if not page.is_json:
        return replace(page, bodies=(page.data[start.skip :],), offset=str(start))
    messages = split_messages(page)[start.skip :]
    if len(messages) < limit and not page.up_to_date:  # The server has counted the skipped messages too.
        page = await stream.read(page.next_offset, limit=limit - len(messages))
        messages += split_messages(page)
    return replace(page, bodies=tuple(messages), offset=str(start))


class _BackwardReader:
    """A reader of consecutive pages, from the newest to the oldest."""

    def __init__(self, stream: Stream, end: RecordPosition) -> None:
        self._stream = stream
        self._end = end
        self.position = end
        """The start of the data that has been read."""
        self.at_start = False
        """Whether the stream retains nothing before ``position``."""

    async def read(self, count: int) -> Page | None:
        """Read a page of about ``count`` messages or appends. Return None if there is no older data."""
        if self.at_start:
            return None
        try:
            if self.position.skip:
                page = await self._read_partial_append()
            else:
                page = await self._read_before(self.position.offset, min(count, MAX_READ_COUNT))
        except RetentionGoneError:
            if self.position == self._end:
                raise
            self.at_start = True  # The stream was trimmed after the previous page.
            return None
        self.position = RecordPosition(page.offset)
        self.at_start = page.at_start
        return page

    async def locate_byte(self, page: Page, index: int) -> RecordPosition:
        """Return the position of the byte at ``index`` in a text page that ``read`` has returned.

        The position refers to the append that holds the byte, so it stays valid if older appends are trimmed. Offsets
        are opaque, and a page that came over HTTP does not show its appends, so the server must find that append.
        """
        is_partial_append = self._end.skip > 0 and page.offset == self._end.offset
        if index == 0 or is_partial_append:
            return RecordPosition(page.offset, index)
        end = page.next_offset
        remaining_bytes = len(page.data) - index
        while remaining_bytes:
            append = await self._read_before(end, 1)
            if len(append.data) >= remaining_bytes:
                return RecordPosition(append.offset, len(append.data) - remaining_bytes)
            # The newest append fits, so the server returns only whole appends.
            appends = await self._read_before(end, MAX_READ_COUNT, remaining_bytes)
            remaining_bytes -= len(appends.data)
            end = appends.offset
        return RecordPosition(end)

    async def _read_partial_append(self) -> Page:
        """Read the part of an append that precedes ``position``."""
        offset, skip = self.position
        earlier = await self._read_before(offset, 0)
        append = await self._stream.read(offset, limit=1)
        content = split_messages(append) if append.is_json else append.data
        if skip > len(content):
            raise ValueError(
                f"cannot read before {self.position}: the append at that offset is shorter, or was compacted; "
                "start again without --before"
            )
        bodies = (content[:skip],) if isinstance(content, bytes) else tuple(content[:skip])
        return replace(append, bodies=bodies, at_start=earlier.at_start)

    async def _read_before(self, offset: Offset, count: int, max_bytes: int | None = None) -> Page:
        return await self._stream.read(tail=count, before=offset, tail_bytes=max_bytes)


async def _select_messages(reader: _BackwardReader, count: int, empty: Page) -> Selection:
    newest_first: list[bytes] = []
    while len(newest_first) < count and (page := await reader.read(count - len(newest_first))):
        newest_first += reversed(split_messages(page))
    # The server rounds a count up to whole appends, so all the excess is in the oldest append.
    start = RecordPosition(reader.position.offset, max(0, len(newest_first) - count))
    bodies = tuple(reversed(newest_first[:count]))
    return Selection(
        replace(empty, bodies=bodies, offset=str(start), at_start=reader.at_start and not start.skip), start
    )


async def _select_lines(reader: _BackwardReader, count: int, empty: Page) -> Selection:
    pages = await _read_enough_lines(reader, count)
    data = b"".join(page.data for page in reversed(pages))
    index, is_line_cut = _find_last_lines(data, count)
    start = reader.position
    page_index = len(data)
    for page in pages:
        page_index -= len(page.data)
        if page_index <= index:
            start = await reader.locate_byte(page, index - page_index)
            break
    bodies = (data[index:],) if data else ()
    at_start = reader.at_start and index == 0
    return Selection(replace(empty, bodies=bodies, offset=str(start), at_start=at_start), start, is_line_cut)


async def _read_enough_lines(reader: _BackwardReader, count: int) -> list[Page]:
    """Return pages, newest first, that reach the LF before the last ``count`` lines or end in an overlong line."""
    pages: list[Page] = []
    line_starts = 0
    oldest_line_bytes = 0
    append_count = count + 1
    while line_starts < count and oldest_line_bytes <= _MAX_LINE_BYTES and (page := await reader.read(append_count)):
        data = page.data
        line_starts += data.count(b"\n")
        if not pages and data.endswith(b"\n"):  # No line follows the last LF.
            line_starts -= 1
        if b"\n" in data:
            oldest_line_bytes = data.index(b"\n") + 1
        else:
            oldest_line_bytes += len(data)
        pages.append(page)
        append_count = min(2 * append_count, MAX_READ_COUNT)  # A line may span many appends.
    return pages


def _find_last_lines(data: bytes, count: int) -> tuple[int, bool]:
    """Return the index at which the last ``count`` lines start, and whether an overlong line was cut there."""
    start = len(data)
    while count and start:
        earliest = start - _MAX_LINE_BYTES
        newline = data.rfind(b"\n", max(0, earliest - 1), start - 1)
        if newline < 0 < earliest:
            partial_character = _UTF8_CONTINUATION.match(data, earliest)
            assert partial_character is not None
            return partial_character.end(), True
        start = newline + 1
        count -= 1
    return start, False
