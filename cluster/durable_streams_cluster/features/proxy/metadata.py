"""Storage of response metadata in internal streams. Clients cannot write them, but any process can read and close them.

::

    __ds/proxy/ID         the response body, unmodified
    __ds/proxy/ID/about   two JSON messages: ``Opened``, and then ``Ended``, which closes the stream

The first process to close the metadata stream decides the outcome; later attempts find the stream closed. The body is
closed only afterwards, so a reader of a closed body can always look up the outcome.
"""

from enum import Enum

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.api.interface import Described, From, Page, Streams
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.outcomes import Created

JSON = "application/json"
BINARY = "application/octet-stream"
"""The content type of every body.

The server would split a JSON body into messages, and clients would mistake an event stream for the protocol's own SSE.
"""
REMEMBERED = 10_000
"""The maximum number of responses in the metadata cache."""


class Ending(Enum):
    """The way a response ended, as reported in the ``Upstream-Outcome`` header."""

    COMPLETE = "complete"
    ABORTED = "aborted"
    """A client aborted the response."""
    ERROR = "error"
    """The upstream connection failed, or the recording process stopped."""
    TIMEOUT = "timeout"
    TOO_LARGE = "too-large"


class Opened(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first message of the metadata stream."""

    content_type: str
    """The content type of the upstream response."""
    owner: str
    """The ID of the recording process; see ``leases``."""


class Ended(msgspec.Struct, frozen=True):
    """The last message of the metadata stream."""

    ending: Ending = msgspec.field(name="ending")  # The stored JSON key.


class Entry(msgspec.Struct, frozen=True):
    """The known state of one response."""

    opened: Opened
    ending: Ending | None
    """The outcome, or None while the response is in flight."""
    closed: bool = False
    """True if the body stream is known to be closed."""


class RefusedError(Exception):
    """A response's stream could not be created. The message names the result of the create command."""


def body_path(response: str) -> str:
    """Return the path of a response's body stream."""
    return f"__ds/proxy/{response}"


def about_path(response: str) -> str:
    """Return the path of a response's metadata stream."""
    return f"{body_path(response)}/about"


class Ledger:
    """A cached store of response metadata. Every method may raise ClusterError and is safe to retry."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        self._entries: dict[str, Entry] = {}

    async def open(self, response: str, opened: Opened, expires_at_ms: int, owner: str | None) -> None:
        """Create a response's two streams, which belong to ``owner`` and expire at Unix time ``expires_at_ms``.

        Raises:
            RefusedError: A stream could not be created.
        """
        about = msgspec.json.encode(opened)
        made = (
            Create(about_path(response), JSON, None, expires_at_ms, False, about, None, owner=owner),
            Create(body_path(response), BINARY, None, expires_at_ms, False, b"", None, owner=owner),
        )
        for each in [self._streams.create(command) for command in made]:
            outcome = await each
            if not isinstance(outcome, Created):
                raise RefusedError(type(outcome).__name__)
        self._remember(response, Entry(opened, None))

    async def find(self, response: str, *, fresh: bool = False) -> Entry | None:
        """Return a response's metadata, or None if it does not exist.

        Unless ``fresh`` is true, a cached result may report a response that has ended as still in flight.
        """
        entry = self._entries.get(response)
        if entry is not None and (entry.ending is not None or not fresh):
            return entry
        page = await self._streams.read(about_path(response), From.START)
        if not isinstance(page, Page) or not page.records:
            return None
        opened, *more = page.bodies
        ending = msgspec.json.decode(more[0], type=Ended).ending if more else None
        closed = entry is not None and entry.closed
        return self._remember(response, Entry(msgspec.json.decode(opened, type=Opened), ending, closed))

    async def end(self, response: str, ending: Ending) -> None:
        """Record the outcome, unless there already is one. The recorder notices this and closes the body."""
        ended = msgspec.json.encode(Ended(ending))
        await self._streams.append(Append(about_path(response), JSON, ended, True, None, None))

    async def settle(self, response: str, ending: Ending) -> None:
        """Record the outcome and close the body of a response that is no longer being recorded."""
        found = await self._streams.head(body_path(response))
        if isinstance(found, Described) and not found.closed:
            await self.end(response, ending)
            await self._streams.append(Append(body_path(response), None, b"", True, None, None))
        entry = self._entries.get(response)
        if entry is not None:
            self._entries[response] = replace(entry, closed=True)

    async def delete(self, response: str) -> None:
        """Delete both streams of a response. Its recorder notices this and stops."""
        self._entries.pop(response, None)
        for answer in [self._streams.delete(Delete(path(response))) for path in (about_path, body_path)]:
            await answer

    def _remember(self, response: str, entry: Entry) -> Entry:
        if len(self._entries) >= REMEMBERED:
            self._entries.clear()
        self._entries[response] = entry
        return entry
