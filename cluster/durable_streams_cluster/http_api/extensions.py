"""The declaration of HTTP routes, and the interfaces between the application and the extensions that add routes.

An API cannot serve a request itself. It only names one of its declared routes. The application then authenticates the
request, charges it to the principal's rate limit and authorizes it, and only then calls the route's handler.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol
from urllib.parse import parse_qsl

from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.asgi import Receive, Send
from durable_streams_cluster.common.errors import Forbidden, Unauthenticated
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.http_api.compressor import ResponseCompressor
from durable_streams_cluster.http_api.conditions import NO_CONDITIONS, Conditions
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.http_api.openapi.model import Section
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response, problem
from durable_streams_cluster.http_api.write_retries import WriteRetrier
from durable_streams_cluster.resources.backpressure import ResponseBudget


class Request(NamedTuple):
    """A request whose body has not been read yet."""

    method: str
    path: bytes
    """The raw, percent-encoded path, without the application's mount point."""
    query: bytes
    headers: Headers
    """Headers by lower-case name. ``scope`` has the original list, including repeated headers."""
    origin: bytes
    """The base URL of this server for this client: scheme, host and mount point."""
    scope: Mapping[str, Any]
    receive: Receive
    send: Send

    def parse_query(self) -> Mapping[str, str]:
        """Return the query parameters. The last value of a repeated parameter wins."""
        return dict(parse_qsl(self.query.decode("latin-1"), keep_blank_values=True))

    def bearer_token(self, header: bytes = b"authorization") -> str:
        """Return the bearer token in a header, or an empty string if there is none."""
        scheme, _, token = self.headers.get(header, b"").decode("latin-1").partition(" ")
        return token.strip() if scheme.lower() == "bearer" else ""


class ResponseAborted(Exception):
    """Raised when a response cannot be completed. The server closes the connection to signal it."""


class RequestRejected(Exception):
    """Raised to reject a request with an error response that is specific to one API."""

    def __init__(self, response: Response) -> None:
        super().__init__(response.status)
        self.response = response


@dataclass(frozen=True)
class Route[T]:
    """One operation of an API. ``T`` is its target: what the URL refers to, such as a stream path.

    Each callback may raise ``BadRequest``, ``ClusterError`` or ``RequestRejected``, which become error responses.

    Attributes:
        authorize: Raises unless the principal may make the request. It must have no side effects, because it runs
            again after a policy change. If it fails then, the handler is cancelled.
        handle: Returns the response, or None if it was already sent through ``request.send``. It may raise
            ``ResponseAborted``.
        authenticate: Returns the principal, for a route with its own kind of credentials. By default, the credentials
            are a bearer token or a client certificate.
        conditions: The conditions that the handler evaluates. A request with any other known condition gets 400. None
            allows all of them, for a route that forwards the request to another server.
        is_multiplexable: Whether a multiplexed read may use the route. Its handler must serve ``live=sse`` with
            ``LiveReads``.
        is_stream_route: Whether the request concerns only streams whose paths it names. While authentication is
            disabled, ``cors-origins = "*"`` opens such a route to the pages of all websites.
        has_own_credentials: Whether the route needs credentials even while authentication is disabled. A page of any
            website may then use it.
        fallback: The route that serves a principal that ``authorize`` denies. Its handler must change nothing. A
            request never moves to it later, so a principal that loses its scope cannot finish a write.
    """

    authorize: Callable[[Request, T, Principal], None]
    handle: Callable[[Request, T, Principal], Awaitable[Response | None]]
    authenticate: Callable[[Request, T], Awaitable[Principal]] | None = None
    conditions: Conditions | None = NO_CONDITIONS
    is_multiplexable: bool = False
    is_stream_route: bool = False
    has_own_credentials: bool = False
    fallback: Route[T] | None = None

    def select(self, request: Request, target: T, principal: Principal) -> Route[T]:
        """Authorize a request, and return the route that serves it: this one or its fallback."""
        try:
            self.authorize(request, target, principal)
        except Forbidden, Unauthenticated:
            if self.fallback is None:
                raise
            return self.fallback.select(request, target, principal)
        return self


@dataclass(frozen=True, kw_only=True)
class HttpApi[T]:
    """The routes under one path prefix. The application handles their CORS preflights.

    Attributes:
        routes: The routes, by a name that is unique among all APIs, such as ``stream.append``.
        resolve: Returns the name of a request's route and its target, or raises like the callbacks of a route. It runs
            before authentication, so it must only parse the request.
        translate_error: Converts an error response to the API's own format.
        drain: Stops accepting new long-running requests.
    """

    routes: Mapping[str, Route[T]]
    resolve: Callable[[Request], tuple[str, T]]
    translate_error: Callable[[Response], Response] = lambda response: response
    drain: Callable[[], None] = lambda: None


def match_route(names: Mapping[bytes, Mapping[str, str]], request: Request) -> tuple[str, None]:
    """Resolve a request of an API whose paths have no variables. ``names`` holds route names by path and method."""
    methods = names.get(request.path)
    if methods is None:
        raise RequestRejected(problem(404, "not_found", "no such route; /openapi.json lists all routes"))
    if request.method not in methods:
        allowed = ", ".join(methods)
        raise RequestRejected(problem(405, "method_not_allowed", f"use {allowed}", ((b"allow", allowed.encode()),)))
    return methods[request.method], None


class ExtensionHost(Protocol):
    """The services that the HTTP application provides to its extensions."""

    budget: ResponseBudget
    auth: HttpAuthenticator
    compressor: ResponseCompressor
    retrier: WriteRetrier

    async def read_body(self, request: Request, principal: Principal, *, is_forwarded: bool = False) -> bytes:
        """Read the whole request body, decompress it, and charge it to the principal's append rate limit.

        Set ``is_forwarded`` if the body goes upstream with its headers, so that it keeps its ``Content-Encoding``.

        Raises:
            BadRequest: The body cannot be decompressed, is too large, is incomplete or timed out.
            Overloaded: Too many request bytes are in flight, or the rate limit is exceeded.
        """
        ...

    async def read(self, path: str, request: ReadRequest, http_request: Request) -> Response | None:
        """Serve an authorized catch-up or live read. Return None if the response was sent or the client is gone."""
        ...

    async def head(self, path: str) -> Response:
        """Return the response to a HEAD request for a stream."""
        ...


ReadView = Callable[[str, ReadRequest], Awaitable[Response]]
"""The handler of ``GET <stream>?view=NAME``. It receives the stream path and a request that is already authorized."""

ConsoleHandler = Callable[[bytes, Headers], Response | None]
"""The handler of ``GET /console/NAME``, which needs no credentials. It returns None if there is no such file."""


@dataclass(frozen=True, kw_only=True)
class HttpRoutes:
    """The routes that one extension adds to the application.

    Attributes:
        apis: Sub-APIs, by path prefix.
        views: Read views, by the value of the ``view`` query parameter.
        console: The files of the web console. The application also redirects browsers there from ``/``.
        description: The part of ``/openapi.json`` that describes these routes and views.
    """

    apis: Mapping[bytes, HttpApi[Any]] = field(default_factory=dict)
    views: Mapping[str, ReadView] = field(default_factory=dict)
    console: ConsoleHandler | None = None
    description: Section = field(default_factory=Section)


HttpExtension = Callable[[ExtensionHost], HttpRoutes]
"""A factory of routes. The application calls it once, with itself, because the handlers call back into it."""
