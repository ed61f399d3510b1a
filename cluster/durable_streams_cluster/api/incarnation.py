"""Binding of destructive writes to the incarnation of their stream.

A path can name several streams in turn, its *incarnations*. A write with an unknown outcome can be applied at any later
time, when its client may have recreated the stream. No timeout prevents that, because the write may be in a socket.

Stream IDs increase within a shard. The first server that receives a destructive write therefore reads the shard's
highest ID, and stores it in the command as ``max_stream_id``. It sends the command only after that, and only if it has
not answered the request yet. A stream that is created after the answer has a higher ID, so the state machine treats it
as missing. See docs/design/consistency.md#late-writes.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.streams.commands import COMMAND_PROPERTIES, Append, Create, RenewLease, WriteCommand


def needs_binding(command: WriteCommand) -> bool:
    """Return whether a command is destructive, and neither its client nor another server has bound it."""
    if isinstance(command, Create) or command.max_stream_id is not None:
        return False
    if isinstance(command, Append | RenewLease) and command.expected_stream_id is not None:
        return False
    return COMMAND_PROPERTIES[type(command)].is_destructive(command)


class IncarnationBinder:
    """The binder of the destructive writes that one process submits to one shard.

    A caller may pipeline a create and a delete. The delete must then reach the new stream, so its binding waits for
    the creates that were submitted before it.
    """

    def __init__(self, read_last_stream_id: Callable[[str], Awaitable[int]]) -> None:
        """Create the binder. The argument is the shard's ``StreamService.read_last_stream_id``."""
        self._read_last_stream_id = read_last_stream_id
        self.pending_creates: dict[str, list[WriteFuture]] = {}
        """The creates that have no result yet, by path."""

    def track_create(self, path: str, future: WriteFuture) -> None:
        """Make later bindings at ``path`` wait for the result of a create."""

        def forget(_: object) -> None:
            self.pending_creates[path].remove(future)
            if not self.pending_creates[path]:
                del self.pending_creates[path]

        self.pending_creates.setdefault(path, []).append(future)
        future.add_done_callback(forget)

    def prepare(self, command: WriteCommand) -> Callable[[], Awaitable[WriteCommand]]:
        """Return a function that returns the bound command, or raises ``ClusterError``.

        Call this method when the write is submitted. Later creates wait for the write, so it must not wait for them.
        """
        return partial(self._bind, command, tuple(self.pending_creates.get(command.path, ())))

    async def _bind(self, command: WriteCommand, earlier_creates: tuple[WriteFuture, ...]) -> WriteCommand:
        for create in earlier_creates:
            with suppress(Exception):  # The caller of the create receives its error.
                await create
        return replace(command, max_stream_id=await self._read_last_stream_id(command.path))
