"""Per-owner quotas on the number of streams and on stored bytes (limits are set in ``auth.rate_limit``).

The node that receives a write checks it against the local usage and its own in-flight writes. It does not see
concurrent writes on other nodes, so an owner can exceed a quota slightly.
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
"""Retry delay in seconds for an exceeded quota. Only deletion, trimming and expiry free up quota."""


class Quotas:
    """The quota enforcer of a node."""

    def __init__(self, view: StreamReader, guard: Guard) -> None:
        self._view = view
        self._guard = guard
        self._under_way: dict[str, Account] = {}
        """Usage by owner of the writes that this node has proposed and that have no result yet."""

    def propose(self, command: Create | Append, propose: Callable[[], Answer]) -> Answer:
        """Call ``propose`` unless the command would exceed a quota of the stream's owner.

        Raises:
            Overloaded: The command would exceed a quota, or ``propose`` raised this error.
            StorageError: The store cannot be read.
        """
        owner = self._owner(command) if self._guard.bounds_storage else None
        if owner is None:
            return propose()
        adds, stored = Account(int(isinstance(command, Create)), len(command.body)), self._view.account(owner)
        if only_asks(self._view, command):
            return propose()
        if why := self._why_not(owner, stored, adds):
            raise Overloaded(f"{why}; delete streams to free up quota; nothing was stored", WAIT_S)
        if self._why_not(owner, stored + self._under_way.get(owner, NOTHING), adds):
            raise Overloaded("this write and those in flight may exceed the owner's quota; retry later", 1)
        answer = propose()
        self._under_way[owner] = self._under_way.get(owner, NOTHING) + adds
        answer.then(lambda _: self._done(owner, adds))
        return answer

    def _done(self, owner: str, adds: Account) -> None:
        left = self._under_way[owner] = self._under_way[owner] - adds
        if left == NOTHING:
            del self._under_way[owner]

    def _owner(self, command: Create | Append) -> str | None:
        """Return the owner to charge, or None if the command is exempt.

        Appends to internal streams are exempt, so that they can run to completion. Their quota was checked when the
        stream was created.
        """
        if isinstance(command, Create):
            return command.owner
        if not command.body or command.path.startswith(RESERVED):
            return None
        ref = self._view.find(command.path)
        meta = self._view.meta(ref) if ref is not None else None
        return meta.owner if meta is not None else None

    def _why_not(self, owner: str, account: Account, adds: Account) -> str:
        """Describe the quota that ``delta`` would exceed, or return an empty string.

        An owner at the byte quota cannot create an empty stream either.
        """
        bounds = self._guard.bounds_of(owner)
        if adds.streams and bounds.streams is not None and account.streams >= bounds.streams:
            return f"stream quota exceeded: the owner has {account.streams} of {bounds.streams} streams"
        if bounds.stored_bytes is None or account.stored + max(1, adds.stored) <= bounds.stored_bytes:
            return ""
        return f"storage quota exceeded: the stream's owner uses {account.stored} of {bounds.stored_bytes} bytes"
