"""Authentication of HTTP requests by bearer token (RFC 6750) or client certificate."""

from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import parse_qs

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Guard, Shown
from durable_streams_cluster.auth.principal import ANYONE, Principal
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.http_api.requests import BEARER

NAMES = "durable-streams.names"
"""The ASGI scope key for the names in the client's certificate."""
_PARAMETER = BEARER.encode()
_SAFE = ("GET", "HEAD")


class HttpAuthenticator:
    """Resolves HTTP requests to principals and charges their rate limits."""

    def __init__(self, guard: Guard | None, clock: Clock) -> None:
        """Create the authenticator. Passing None disables authentication and allows every request."""
        self._guard = guard
        self._clock = clock

    def known(self, scope: Mapping[str, Any], headers: Headers) -> Principal | None:
        """Return the principal if it is cached, otherwise None. Raises BadRequest."""
        return ANYONE if self._guard is None else self._guard.known(shown(scope, headers))

    async def identify(self, scope: Mapping[str, Any], headers: Headers) -> Principal:
        """Authenticate the request. Raises BadRequest, Unauthenticated or Unavailable."""
        return ANYONE if self._guard is None else await self._guard.identify(shown(scope, headers))

    @property
    def guarded(self) -> bool:
        """Whether authentication is enabled."""
        return self._guard is not None

    async def of_token(self, token: str | None) -> Principal:
        """Authenticate a bare token. Raises Unauthenticated or Unavailable."""
        return ANYONE if self._guard is None else await self._guard.identify(Shown(token))

    def on_change(self, listener: Callable[[], None]) -> None:
        """Register a listener for changes that may invalidate a principal or reduce its scopes."""
        if self._guard is not None:
            self._guard.on_change.append(listener)

    def spend(self, who: Principal, *, requests: int = 0, appended: int = 0) -> None:
        """Charge the principal's rate limits. Raises Overloaded if one is exceeded."""
        if self._guard is not None:
            who.spend(self._clock.steady_ms, requests=requests, appended=appended)


def shown(scope: Mapping[str, Any], headers: Headers) -> Shown:
    """Extract the credentials of a request. Raises BadRequest if they are malformed."""
    names: tuple[str, ...] = scope.get(NAMES, ())
    given = headers.get(b"authorization")
    if given is not None:
        scheme, _, token = given.partition(b" ")
        if scheme.lower() != b"bearer":
            raise BadRequest("Authorization", "must be 'Bearer' followed by a token")
        return Shown(token.strip().decode("latin-1"), names)
    query: bytes = scope["query_string"]
    if _PARAMETER in query and scope["method"] in _SAFE:
        tokens = parse_qs(query.decode("latin-1"), keep_blank_values=True).get(BEARER, [])
        if len(tokens) > 1:
            raise BadRequest(BEARER, "may be given only once")
        if tokens:
            return Shown(tokens[0], names)
    return Shown(None, names)


def names_of(certificate: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the common names and subject alternative names of a certificate from ``ssl``."""
    subject = [value for part in certificate.get("subject", ()) for name, value in part if name == "commonName"]
    return (*subject, *(value for _, value in certificate.get("subjectAltName", ())))
