"""What other APIs of this server are handed, and what they may ask of the gateway that they are behind."""

from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.http_api.headers import Headers, RawHeaders
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class Request(NamedTuple):
    """One request below the prefix of an API."""

    method: str
    path: bytes
    """As it was sent, without what this application is mounted at."""
    query: bytes
    headers: RawHeaders
    """Names in lower case."""
    origin: bytes
    """What URLs of this server begin with for this client: scheme, host and mount point."""
    scope: Mapping[str, Any]
    receive: Receive
    send: Send


class BrokenOff(Exception):  # nothing is wrong here
    """The rest of an answer that has begun will never come: its connection ends, which tells the client."""


class Api(Protocol):
    """Another API of this server. CORS preflights are answered before it."""

    async def serve(self, request: Request) -> Response | None:
        """Answer; None: that was done by ``request.send``. May raise BadRequest, ClusterError, BrokenOff."""
        ...

    def drain(self) -> None:
        """Take nothing new that goes on."""
        ...


class Gateway(Protocol):
    """What an API may ask for."""

    budget: ResponseBudget
    auth: HttpAuthenticator

    async def who(self, scope: Mapping[str, Any], headers: Headers) -> Principal:
        """Who asks; one more request of theirs. Raises BadRequest, Unauthenticated, Overloaded."""
        ...

    async def body(self, headers: Headers, receive: Receive, who: Principal | None = None) -> bytes:
        """The whole body of a request, within its bounds, and within those of ``who`` adds it to a stream.

        Raises BadRequest, Overloaded.
        """
        ...

    async def read(
        self, path: str, request: ReadRequest, scope: Mapping[str, Any], receive: Receive, send: Send
    ) -> Response | None:
        """Read a stream as the protocol says, live or not."""
        ...

    @property
    def asks_who(self) -> bool:
        """Whether it is known who may do what."""
        ...

    async def check_proxy(self, token: str | None) -> str | None:
        """Whose streams are that it leads to. Raises Unauthenticated, Forbidden: it may have no other server asked."""
        ...

    async def head(self, path: str) -> Response:
        """What is known of a stream."""
        ...


ReadView = Callable[[str, ReadRequest], Awaitable[Response]]
"""The handler of ``GET <stream>?view=NAME``. It receives the stream path and a request that is already authorized."""


@dataclass(frozen=True, kw_only=True)
class HttpRoutes:
    """The routes that one extension adds to the application.

    Attributes:
        apis: Sub-APIs, by path prefix.
        views: Read views, by the value of the ``view`` query parameter.
    """

    apis: Mapping[bytes, Api] = field(default_factory=dict)
    views: Mapping[str, ReadView] = field(default_factory=dict)


HttpExtension = Callable[[Gateway], HttpRoutes]
"""A factory of routes. The application calls it once, with itself, because the handlers call back into it."""
