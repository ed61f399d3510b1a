"""What those who make streams may keep in them, where that is bounded (``auth.rate_limit.Bounds``).

Looked at where a request comes in, by what is known there, and with what came in there before and is not stored yet.
What comes in at other nodes at the same moment is not seen: an owner may come a little above.
"""

from collections.abc import Callable

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import RESERVED
from durable_streams_cluster.driver.disk_space import only_asks
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import Append, Create
from durable_streams_cluster.streams.usage import NOTHING, Account

WAIT_S = 60
"""Room comes by deletion, trimming and expiry."""


class Quotas:
    """Of one node."""

    def __init__(self, view: StreamReader, guard: Guard) -> None:
        self._view = view
        self._guard = guard
        self._under_way: dict[str, Account] = {}
        """What was proposed here for each owner and is not answered."""

    def propose(self, command: Create | Append, propose: Callable[[], Answer]) -> Answer:
        """Do it, unless it is more than the owner of the stream may keep.

        Raises:
            Overloaded: it is; or as of ``propose``.
            StorageError: the store is broken.
        """
        owner = self._owner(command) if self._guard.bounds_storage else None
        if owner is None:
            return propose()
        adds, stored = Account(int(isinstance(command, Create)), len(command.body)), self._view.account(owner)
        if only_asks(self._view, command):
            return propose()
        if why := self._why_not(owner, stored, adds):
            raise Overloaded(f"{why}: delete some; nothing was stored", WAIT_S)
        if self._why_not(owner, stored + self._under_way.get(owner, NOTHING), adds):
            raise Overloaded("this may be more than you may keep, once what is under way is stored: try again", 1)
        answer = propose()
        self._under_way[owner] = self._under_way.get(owner, NOTHING) + adds
        answer.then(lambda _: self._done(owner, adds))
        return answer

    def _done(self, owner: str, adds: Account) -> None:
        left = self._under_way[owner] = self._under_way[owner] - adds
        if left == NOTHING:
            del self._under_way[owner]

    def _owner(self, command: Create | Append) -> str | None:
        """On whose account it goes. What a gateway keeps goes on to its end: it was asked about when that was begun."""
        if isinstance(command, Create):
            return command.owner
        if not command.body or command.path.startswith(RESERVED):
            return None
        ref = self._view.find(command.path)
        meta = self._view.meta(ref) if ref is not None else None
        return meta.owner if meta is not None else None

    def _why_not(self, owner: str, account: Account, adds: Account) -> str:
        """Empty: it may be done. Who has no room left may not make an empty stream either."""
        bounds = self._guard.bounds_of(owner)
        if adds.streams and bounds.streams is not None and account.streams >= bounds.streams:
            return f"you may have {bounds.streams} streams, and have {account.streams}"
        if bounds.stored_bytes is None or account.stored + max(1, adds.stored) <= bounds.stored_bytes:
            return ""
        whose = "your streams" if adds.streams else "the streams of whoever made this one"
        return f"{whose} may hold {bounds.stored_bytes} bytes together, and hold {account.stored}"
