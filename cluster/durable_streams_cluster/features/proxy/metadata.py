"""What is known of each response, in streams that no client writes; any process may read and end them.

::

    __ds/proxy/ID         the body, as it came
    __ds/proxy/ID/about   two JSON messages: ``Opened``, and with its closure ``Ended``

The second one decides: who closes it has said how the response ended, and all others find it closed. Only then is the
body closed, so that who reads a closed body can be told.
"""

from enum import Enum

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.api.interface import Described, From, Page, Streams
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.outcomes import Created

JSON = "application/json"
BINARY = "application/octet-stream"
"""Of every body. As JSON it would be taken apart, and as events a client would take it for the protocol's own."""
REMEMBERED = 10_000
"""Responses of which the unchanging part is kept in memory."""


class Ending(Enum):
    """How a response ended."""

    COMPLETE = "complete"
    ABORTED = "aborted"
    """Somebody wanted no more of it."""
    ERROR = "error"
    """The server that was asked broke off, or the one that asked it died."""
    TIMEOUT = "timeout"
    TOO_LARGE = "too-large"


class Opened(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is known from the beginning."""

    content_type: str
    """As the server that was asked named it."""
    owner: str
    """The process that asks; see ``lease``."""


class Ended(msgspec.Struct, frozen=True):
    """What is known at the end."""

    ending: Ending


class Entry(msgspec.Struct, frozen=True):
    """One response."""

    opened: Opened
    ending: Ending | None
    """None: it goes on."""
    closed: bool = False
    """Nothing is added to the body any more, for sure."""


class RefusedError(Exception):
    """A stream could not be made; the outcome says why."""


def body_path(response: str) -> str:
    """The stream of a response's body."""
    return f"__ds/proxy/{response}"


def about_path(response: str) -> str:
    """The stream of what else is known of it."""
    return f"{body_path(response)}/about"


class Ledger:
    """Every call may raise ClusterError; each may be made again."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        self._entries: dict[str, Entry] = {}

    async def open(self, response: str, opened: Opened, expires_at_ms: int, owner: str | None) -> None:
        """Begin a response, of ``owner``; all of it is gone at ``expires_at_ms`` (Unix). Raises RefusedError."""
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
        """What is known of a response; None: there is none. Unless ``fresh``, it may have ended since."""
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
        """Say how it ended, unless that is known already. Who stores it learns it, and closes the body."""
        ended = msgspec.json.encode(Ended(ending))
        await self._streams.append(Append(about_path(response), JSON, ended, True, None, None))

    async def settle(self, response: str, ending: Ending) -> None:
        """The same for one whom nobody stores any more: its readers are told that nothing more comes."""
        found = await self._streams.head(body_path(response))
        if isinstance(found, Described) and not found.closed:
            await self.end(response, ending)
            await self._streams.append(Append(body_path(response), None, b"", True, None, None))
        entry = self._entries.get(response)
        if entry is not None:
            self._entries[response] = replace(entry, closed=True)

    async def delete(self, response: str) -> None:
        """Forget it. Who stores it finds it gone, and stops."""
        self._entries.pop(response, None)
        for answer in [self._streams.delete(Delete(path(response))) for path in (about_path, body_path)]:
            await answer

    def _remember(self, response: str, entry: Entry) -> Entry:
        if len(self._entries) >= REMEMBERED:
            self._entries.clear()
        self._entries[response] = entry
        return entry
