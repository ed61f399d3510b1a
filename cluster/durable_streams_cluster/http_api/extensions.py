"""The interfaces between the HTTP application and the extensions that add routes to it."""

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
    """A request under the path prefix of an extension API."""

    method: str
    path: bytes
    """The raw, percent-encoded path, without the application's mount point."""
    query: bytes
    headers: RawHeaders
    """Headers with lower-case names."""
    origin: bytes
    """The base URL of this server for this client: scheme, host and mount point."""
    scope: Mapping[str, Any]
    receive: Receive
    send: Send


class ResponseAborted(Exception):
    """Raised when a response has started but cannot be completed. The server closes the connection to signal it."""


class ExtensionApi(Protocol):
    """An HTTP API that an extension serves under a path prefix. The application handles its CORS preflights."""

    async def serve(self, request: Request) -> Response | None:
        """Return the response, or None if it was already sent through ``request.send``.

        Raises:
            BadRequest, ClusterError: The application converts these to error responses.
            ResponseAborted: The response has started and cannot be completed.
        """
        ...

    def drain(self) -> None:
        """Stop accepting new long-running requests."""
        ...


class ExtensionHost(Protocol):
    """The services that the HTTP application provides to its extensions."""

    budget: ResponseBudget
    auth: HttpAuthenticator

    async def authenticate(self, scope: Mapping[str, Any], headers: Headers) -> Principal:
        """Authenticate a request and charge it to the principal's rate limit.

        Raises:
            BadRequest: The credentials are malformed.
            Unauthenticated: The credentials are invalid.
            Overloaded: The principal's rate limit is exceeded.
        """
        ...

    async def read_body(self, headers: Headers, receive: Receive, principal: Principal | None = None) -> bytes:
        """Read the whole request body. If a principal is given, charge the body to its append rate limit.

        Raises:
            BadRequest: The body is too large, is incomplete or timed out.
            Overloaded: Too many request bytes are in flight, or the rate limit is exceeded.
        """
        ...

    async def read(
        self, path: str, request: ReadRequest, scope: Mapping[str, Any], receive: Receive, send: Send
    ) -> Response | None:
        """Serve an authorized catch-up or live read. Return None if the response was sent or the client is gone."""
        ...

    @property
    def is_auth_enabled(self) -> bool:
        """Whether authentication is enabled."""
        ...

    async def authorize_proxy(self, token: str | None) -> str | None:
        """Authorize a token for proxying, and return the owner of the streams that it creates.

        Raises:
            Unauthenticated: The token is invalid.
            Forbidden: The token does not allow proxying.
        """
        ...

    async def head(self, path: str) -> Response:
        """Return the response to a HEAD request for a stream."""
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

    apis: Mapping[bytes, ExtensionApi] = field(default_factory=dict)
    views: Mapping[str, ReadView] = field(default_factory=dict)


HttpExtension = Callable[[ExtensionHost], HttpRoutes]
"""A factory of routes. The application calls it once, with itself, because the handlers call back into it."""
