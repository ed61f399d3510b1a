"""The interface of one shard, which a link serves."""

from typing import Protocol

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.streams.commands import CloseSession


class ShardService(StreamService, Protocol):
    """The streams of one shard, and the sessions of the routers that write to it."""

    async def close_session(self, command: CloseSession) -> Session | None:
        """Close a router's session, so that none of its writes takes effect afterwards. This method is idempotent.

        Returns:
            The closed session with its outcomes, or None if the shard may have evicted it.

        Raises:
            ClusterError: The session may or may not be closed.
        """
        ...
