"""The access policy of a seed, and the admission of simulated clients by a node's production checks."""

from functools import partial
from hashlib import sha256
from typing import Any

from durable_streams_cluster.api.interface import Listing, ReadStart, StreamService
from durable_streams_cluster.auth.authenticator import Credentials
from durable_streams_cluster.auth.policy import Policy, parse
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.handlers import StreamRequest
from durable_streams_cluster.server.core import NodeCore
from durable_streams_cluster.streams.commands import (
    Append,
    Create,
    Delete,
    RenewLease,
    ReplaceMetadata,
    SetLifetime,
    Trim,
    WriteCommand,
)
from durable_streams_proto.v1 import streams_pb2 as pb

CLIENT_TOKEN = "client"
READER_TOKEN = "reader"
GATEWAY_TOKEN = "gateway"
_SCOPES = {CLIENT_TOKEN: "all:*", READER_TOKEN: "read:*", GATEWAY_TOKEN: "all:__ds/"}
_AUTH_FILE = "".join(
    f'[[token]]\nname = "{token}"\nsha256 = "{sha256(token.encode()).hexdigest()}"\nallow = ["{scope}"]\n'
    for token, scope in _SCOPES.items()
)
_QUOTAS = '[limits]\nstreams = 1000000\nstored-bytes = "1GiB"\n'
"""Quotas that no workload reaches. Every write still passes their checks, and the shards exchange their usage."""
ACCESS_POLICIES: tuple[Policy | None, ...] = (None, parse(_AUTH_FILE), parse(_AUTH_FILE + _QUOTAS))
"""The policies from which a seed selects one. None disables authentication."""

_REQUEST_TYPES = {
    Create: pb.CreateRequest,
    Append: pb.AppendRequest,
    Delete: pb.DeleteRequest,
    RenewLease: pb.RenewLeaseRequest,
    ReplaceMetadata: pb.ReplaceMetadataRequest,
    SetLifetime: pb.SetLifetimeRequest,
    Trim: pb.TrimRequest,
}


class AuthorizedStreams:
    """The streams of a node as one client sees them.

    Each call is authenticated, charged and authorized by the code that admits a unary gRPC call. Only the encoding of
    commands and outcomes is left out.
    """

    def __init__(self, core: NodeCore, streams: StreamService, token: str) -> None:
        self._handlers = core.grpc_handlers
        self._streams = streams
        self.caller = Caller(core.authenticator, core.environment.clock, Credentials(token))

    async def admit(self, request: StreamRequest) -> Principal:
        """Return the client's principal. Raises Unauthenticated or Forbidden."""
        return await self.caller.admit(partial(self._handlers.authorize, request))

    async def submit(self, command: WriteCommand) -> Any:
        request = _REQUEST_TYPES[type(command)](path=command.path)
        if isinstance(command, Create) and command.fork is not None:
            request.fork.source = command.fork.source
        await self.admit(request)
        return await self._handlers.submit(command)

    async def head(self, path: str) -> Any:
        await self.admit(pb.HeadRequest(path=path))
        return await self._streams.head(path)

    async def read(self, path: str, at: ReadStart, max_bytes: int | None = None) -> Any:
        await self.admit(pb.ReadRequest(path=path))
        return await self._streams.read(path, at, max_bytes)

    async def list_streams(
        self, prefix: str, after: str, limit: int, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        await self.admit(pb.ListRequest(prefix=prefix, forks_of=forks_of))
        return await self._streams.list_streams(prefix, after, limit, forks_of, descending=descending)
