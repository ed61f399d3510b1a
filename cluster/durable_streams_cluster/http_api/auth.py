"""Who asks over HTTP: what a request shows, and who that is (RFC 6750)."""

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
"""In a scope: whom the certificate of the connection is of."""
_PARAMETER = BEARER.encode()
_SAFE = ("GET", "HEAD")


class Visitors:
    """Of one gateway."""

    def __init__(self, guard: Guard | None, clock: Clock) -> None:
        """``guard``: None: nobody is asked who they are."""
        self._guard = guard
        self._clock = clock

    def known(self, scope: Mapping[str, Any], headers: Headers) -> Principal | None:
        """Who that is, if it can be said at once. Raises BadRequest."""
        return ANYONE if self._guard is None else self._guard.known(shown(scope, headers))

    async def identify(self, scope: Mapping[str, Any], headers: Headers) -> Principal:
        """Who that is. Raises BadRequest, Unauthenticated, Unavailable."""
        return ANYONE if self._guard is None else await self._guard.identify(shown(scope, headers))

    @property
    def guarded(self) -> bool:
        """Whether anybody is asked who they are."""
        return self._guard is not None

    async def of_token(self, token: str | None) -> Principal:
        """Who shows this, wherever it stood. Raises Unauthenticated, Unavailable."""
        return ANYONE if self._guard is None else await self._guard.identify(Shown(token))

    def on_change(self, told: Callable[[], None]) -> None:
        """Call it whenever somebody may no longer be who they were, or may do less."""
        if self._guard is not None:
            self._guard.on_change.append(told)

    def spend(self, who: Principal, *, requests: int = 0, appended: int = 0) -> None:
        """Count what is asked for, where anybody is known. Raises Overloaded: it comes too early."""
        if self._guard is not None:
            who.spend(self._clock.steady_ms, requests=requests, appended=appended)


def shown(scope: Mapping[str, Any], headers: Headers) -> Shown:
    """What a request shows of who sent it. Raises BadRequest: it is not understood."""
    names: tuple[str, ...] = scope.get(NAMES, ())
    given = headers.get(b"authorization")
    if given is not None:
        scheme, _, token = given.partition(b" ")
        if scheme.lower() != b"bearer":
            raise BadRequest("Authorization", "must be 'Bearer' and a token")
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
    """All names in a certificate, as ``ssl`` gives it."""
    subject = [value for part in certificate.get("subject", ()) for name, value in part if name == "commonName"]
    return (*subject, *(value for _, value in certificate.get("subjectAltName", ())))
