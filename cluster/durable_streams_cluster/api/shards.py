"""Calls between shards, and from gateways to nodes.

A package declares each of its calls as a module-level ``Method``, registers the handler on every node, and calls it by
shard number. The calling code is the same for one shard as for many.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from durable_streams_proto.slots import SlotMap


@dataclass(frozen=True)
class Method[Request, Response]:
    """A call that shards make to each other, or that gateways make to nodes.

    Attributes:
        name: Identifies the method on the wire. It is unique and starts with the name of its package or feature.
        request_type: A type that msgspec can encode and decode.
        response_type: The same for the response, or for each item of a streamed response.
    """

    name: str
    request_type: type[Request]
    response_type: type[Response]


class CallServer(Protocol):
    """A registry of call handlers."""

    def serve[Request, Response](
        self, method: Method[Request, Response], handler: Callable[[Request], Awaitable[Response]]
    ) -> None:
        """Register this node's handler for ``call``."""
        ...

    def serve_stream[Request, Response](
        self, method: Method[Request, Response], handler: Callable[[Request], AsyncGenerator[Response]]
    ) -> None:
        """Register this node's handler for ``stream``."""
        ...


class ShardCalls(CallServer, Protocol):
    """A node's calls to the shards of its deployment, including its own."""

    @property
    def shard(self) -> int:
        """The number of this node's shard."""
        ...

    @property
    def slots(self) -> SlotMap:
        """The assignment of slots to shards."""
        ...

    async def call[Request, Response](
        self, shard: int, method: Method[Request, Response], request: Request, *, timeout_s: float
    ) -> Response:
        """Call the shard's leader if it is known, otherwise any member. A call that was sent is never retried.

        A call to this node's shard runs on this node. A handler may therefore run on a follower, and must make its own
        read barrier or proposal.

        Raises:
            Unavailable: The call was not sent.
            OutcomeUnknown: The call was sent, but no response arrived within ``timeout_s``.
            ClusterError, BadRequest: The handler raised it.
        """
        ...

    def stream[Request, Response](
        self, shard: int, method: Method[Request, Response], request: Request
    ) -> AsyncGenerator[Response]:
        """Call a streaming method. The handler is paused while the caller does not consume its responses.

        Raises:
            Unavailable: The connection was lost. The call is not resumed.
            ClusterError, BadRequest: The handler raised it.
        """
        ...


class ControlCalls(Protocol):
    """A gateway's calls to any node, which executes them like requests to its own API."""

    async def call[Request, Response](
        self,
        method: Method[Request, Response],
        request: Request,
        *,
        timeout_s: float,
        may_repeat: bool = False,
        is_rejection: Callable[[Response], bool] = lambda _: False,
    ) -> Response:
        """Call a method. With ``may_repeat``, send it again if its response is lost.

        It raises like ``ShardCalls.call``. After a lost response, it raises ``OutcomeUnknown`` instead of returning a
        response that satisfies ``is_rejection``, because the earlier attempt may have taken effect.
        """
        ...

    async def query[Request, Response](
        self, method: Method[Request, Response], request: Request, *, timeout_s: float
    ) -> Response:
        """Call a method that changes nothing. It is repeated, and never raises ``OutcomeUnknown``."""
        ...
