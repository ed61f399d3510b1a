"""Batches of messages, and the search of a failed batch for the message that has caused the failure. No I/O.

A batch starts within an append, and may continue with whole appends. Only the failure of a single message counts as an
attempt. After any other, a ``Narrowing`` limits the batches until the failed one's messages, the suspects, are done:

======================  ==========================================================================
The batch               Next batches
======================  ==========================================================================
Raises or times out     Half of the suspects, so the search takes a logarithmic number of calls
Loses its worker        Single messages, so the search kills no further worker
======================  ==========================================================================

A running batch is stored as a narrowing whose limit is its size, so the next worker can tell it from a single message.
"""

import json
import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import accumulate

from durable_streams_client._internal.offsets import advance
from durable_streams_client.subscriptions.dead_letters import split_append
from durable_streams_client.types import NO_NARROWING, Appends, Narrowing, Offset, Page

MAX_BATCH_SIZE = 10_000
"""The server's limit for the messages of one read."""
_POSITION = re.compile(r"(?:[0-9]{16}_[0-9]{16}_[0-9]{10})?")


@dataclass(frozen=True, slots=True)
class Batch:
    """Consecutive messages of one stream."""

    first: Page
    """The messages from the first append, with one body per message."""
    index: int
    """The position of the first message in its append."""
    rest: Appends | None
    count: int
    position: str
    """The position of the last message."""

    @property
    def page(self) -> Page:
        """All messages."""
        if self.rest is None:
            return self.first
        bodies = self.first.bodies + self.rest.page.bodies
        return replace(self.rest.page, bodies=bodies, offset=self.first.offset, after_cr=self.first.after_cr)

    def after(self, position: str) -> Page:
        """Return the messages whose position is greater."""
        if not (isinstance(position, str) and _POSITION.fullmatch(position)):
            raise ValueError(f"invalid position {position!r}: expected that of a work item, or an empty string")
        if position < _format_position(self.first.next_offset, self.index):
            return self.page
        return replace(self.page, bodies=tuple(body for own, body in self._iter_messages() if own > position))

    def _iter_messages(self) -> Iterator[tuple[str, bytes]]:
        for index, body in enumerate(self.first.bodies, self.index):
            yield _format_position(self.first.next_offset, index), body
        if self.rest is not None:
            for body, size in zip(self.rest.page.bodies, accumulate(self.rest.sizes), strict=True):
                end = advance(self.first.next_offset, size)
                for index, message in enumerate(split_append(replace(self.first, bodies=(body,)))):
                    yield _format_position(end, index), message


def cut_batch(append: Page, index: int, following: Appends | None, max_messages: int, max_bytes: int) -> Batch:
    """Return the largest batch within the limits. It has at least one message, unless the append has no further one.

    Args:
        append: The first append, with one body per message.
        index: The number of its messages that are processed.
        following: The appends after it, if they are known.
        max_messages: The limit for the number of messages.
        max_bytes: The limit for their size.
    """
    messages = append.bodies[index : index + max_messages]
    messages = messages[: max(1, count_fitting(list(map(len, messages)), max_bytes))]
    end_index = index + len(messages)
    first = replace(append, bodies=messages)
    room = max_messages - len(messages)
    if following is not None and messages and end_index == len(append.bodies):
        append_count = count_fitting(following.sizes[:room], max_bytes - sum(map(len, messages)))
        counts = [1] * min(following.single_count, append_count)
        counts += _count_messages(replace(following.page, bodies=following.page.bodies[len(counts) : append_count]))
        counts = counts[: count_fitting(counts, room)]
        if counts:
            rest = slice_appends(following, 0, len(counts))
            position = _format_position(rest.page.next_offset, counts[-1] - 1)
            return Batch(first, index, rest, len(messages) + sum(counts), position)
    return Batch(first, index, None, len(messages), _format_position(append.next_offset, end_index - 1))


def count_fitting(sizes: Sequence[int], limit: int) -> int:
    """Return the number of leading sizes whose sum is within a limit."""
    return bisect_right(list(accumulate(sizes)), limit)


def slice_appends(appends: Appends, start: int, stop: int) -> Appends:
    """Return what a read of some of the appends would have returned. They must be of one generation."""
    page = appends.page
    sizes = appends.sizes[start:stop]
    remaining_bytes = sum(appends.sizes[stop:])
    next_offset = advance(page.next_offset, -remaining_bytes)
    has_grpc_fields = bool(page.stream_id)
    after_cr = page.after_cr
    if start:
        is_crlf = page.bodies[start - 1].endswith(b"\r") and page.bodies[start].startswith(b"\n")
        after_cr = is_crlf and has_grpc_fields and page.content_type.lower().startswith("text/")
    lag_bytes = page.lag_bytes
    if lag_bytes is not None and remaining_bytes:
        lag_bytes = lag_bytes + remaining_bytes if has_grpc_fields else None
    page = replace(
        page,
        bodies=page.bodies[start:stop],
        offset=advance(next_offset, -sum(sizes)) if start else page.offset,
        next_offset=next_offset,
        up_to_date=page.up_to_date and not remaining_bytes,
        closed=page.closed and not remaining_bytes,
        lag_bytes=lag_bytes,
        after_cr=after_cr,
    )
    return Appends(page, sizes, max(0, min(appends.single_count, stop) - start))


def narrow_after_failure(batch: Batch) -> Narrowing:
    """Return the narrowing after a batch of several messages has raised an exception."""
    return Narrowing(batch.count, (batch.count + 1) // 2)


def narrow_after_success(narrowing: Narrowing, batch: Batch) -> Narrowing:
    """Return the narrowing after a batch is done."""
    suspects = narrowing.suspects - batch.count
    return Narrowing(suspects, min(narrowing.limit, (suspects + 1) // 2)) if suspects > 0 else NO_NARROWING


def _count_messages(page: Page) -> list[int]:
    """Return the number of messages in each append of a page."""
    if not page.is_json or _count_values(page) == len(page.bodies):
        return [1] * len(page.bodies)
    return [_count_values(replace(page, bodies=(body,))) for body in page.bodies]


def _count_values(page: Page) -> int:
    with suppress(ValueError, RecursionError):
        return len(json.loads(page.data))  # This is several times faster than splitting the text.
    return len(split_append(page))


def _format_position(next_offset: Offset, index: int) -> str:
    """Return a message's position. Positions sort like their messages, also if the stream is created again."""
    return f"{next_offset}_{index:010d}"
