"""Authentication of HTTP requests by bearer token (RFC 6750) or client certificate."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from urllib.parse import parse_qs

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Authenticator, Credentials
from durable_streams_cluster.auth.credential_ref import CredentialRef
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL, Authorize, Principal
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import Unauthenticated
from durable_streams_cluster.http_api.headers import USER, Headers
from durable_streams_cluster.http_api.requests import ACCESS_TOKEN_PARAMETER

CERT_NAMES_KEY = "durable-streams.names"
"""The ASGI scope key for the names in the client's certificate."""
ON_AUTHENTICATED_KEY = "durable-streams.on_authenticated"
"""The ASGI scope key for the callback that ``mark_authenticated`` calls. Present only while the listener needs it."""
MAX_USER_BYTES = 64
_TOKEN_PARAMETER = ACCESS_TOKEN_PARAMETER.encode()
_SAFE_METHODS = ("GET", "HEAD")


class HttpAuthenticator:
    """Resolves HTTP requests to principals and charges their rate limits."""

    def __init__(self, authenticator: Authenticator | None, clock: Clock) -> None:
        """Create the authenticator. Passing None disables authentication and allows every request."""
        self._authenticator = authenticator
        self._clock = clock
        self.is_enabled = authenticator is not None

    def cached_principal(self, credentials: Credentials) -> Principal | None:
        """Return the principal if it is cached, otherwise None."""
        return (
            UNRESTRICTED_PRINCIPAL if self._authenticator is None else self._authenticator.cached_principal(credentials)
        )

    async def authenticate(self, scope: Mapping[str, Any], headers: Headers) -> Principal:
        """Authenticate the request. Raises BadRequest, Unauthenticated or Unavailable."""
        if self._authenticator is None:
            return UNRESTRICTED_PRINCIPAL
        credentials = extract_credentials(scope, scope["method"], scope["query_string"], headers)
        return await self._authenticator.authenticate(credentials)

    def delegate(self, principal: Principal, headers: Headers) -> Principal:
        """Return the principal whose limits apply to a read with ``Stream-User``. Raises BadRequest."""
        if len(headers[USER]) > MAX_USER_BYTES:
            raise BadRequest("Stream-User", f"must have at most {MAX_USER_BYTES} bytes")
        user = headers[USER].decode("latin-1")
        if self._authenticator is None:
            return principal.for_user(user)
        return self._authenticator.delegate(principal, user)

    async def authenticate_token(self, token: str | None) -> Principal:
        """Authenticate a bare token. Raises Unauthenticated or Unavailable."""
        return (
            UNRESTRICTED_PRINCIPAL
            if self._authenticator is None
            else await self._authenticator.authenticate(Credentials(token))
        )

    async def resolve(self, credential: CredentialRef) -> Principal:
        """Return the current principal of a stored credential. Raises Unauthenticated or Unavailable."""
        return UNRESTRICTED_PRINCIPAL if self._authenticator is None else await self._authenticator.resolve(credential)

    def cancel_on_revocation[T](
        self, principal: Principal, authorize: Authorize, operation: Awaitable[T]
    ) -> Awaitable[T]:
        """Cancel an operation with AccessRevoked if it loses its authorization; see ``RevocationMonitor``."""
        if self._authenticator is None:
            return operation
        return self._authenticator.revocations.cancel_on_revocation(principal, authorize, operation)

    def watch(
        self, principal: Principal, authorize: Authorize, on_revoked: Callable[[], None]
    ) -> AbstractContextManager[None]:
        """Call ``on_revoked`` if work that outlives its request loses its authorization during the block."""
        if self._authenticator is None:
            return nullcontext()
        return self._authenticator.revocations.watch(principal, authorize, lambda _: on_revoked())

    def on_change(self, listener: Callable[[], None]) -> None:
        """Register a listener for changes that may invalidate a principal or reduce its scopes."""
        if self._authenticator is not None:
            self._authenticator.on_change.append(listener)

    def has_quota(self, principal: Principal) -> bool:
        """Return whether a quota on streams or stored bytes applies to the streams that the principal creates."""
        if self._authenticator is None or (owner := principal.owner()) is None:
            return False
        return self._authenticator.limits_for(owner).has_owner_quota

    def check_not_expired(self, principal: Principal) -> None:
        """Raise Unauthenticated if the principal has expired since its request was authenticated."""
        if self._authenticator is not None and principal.remaining_ms(self._clock.wall_ms()) <= 0:
            message = "token expired during the upload; nothing was stored; repeat the request with a new token"
            raise Unauthenticated(message, has_credentials=True)

    def check_append_bytes(self, principal: Principal) -> None:
        """Raise Overloaded if the principal's appends exceed its rate limit now. Charge nothing."""
        if principal.rate_limiter is not None:
            principal.rate_limiter.check_append_bytes(self._clock.monotonic_ms())

    def charge(
        self, principal: Principal, *, requests: int = 0, append_bytes: int = 0, is_heartbeat: bool = False
    ) -> None:
        """Charge the principal's rate limits. Raises Overloaded if one is exceeded."""
        if self._authenticator is not None:
            principal.charge(
                self._clock.monotonic_ms, requests=requests, append_bytes=append_bytes, is_heartbeat=is_heartbeat
            )


def mark_authenticated(scope: Mapping[str, Any], principal: Principal) -> None:
    """Exempt the request's connection from the budget for unauthenticated clients, if it has credentials.

    Raises:
        Overloaded: The principal has used up its share of the connections.
    """
    if ON_AUTHENTICATED_KEY in scope and not principal.is_anonymous:
        scope[ON_AUTHENTICATED_KEY](principal.owner(), is_shared=principal.is_delegated)


def extract_credentials(
    connection_scope: Mapping[str, Any], method: str, query: bytes, headers: Headers
) -> Credentials:
    """Extract the credentials of a request. Raises BadRequest if they are malformed."""
    names: tuple[str, ...] = connection_scope.get(CERT_NAMES_KEY, ())
    authorization = headers.get(b"authorization")
    if authorization is not None:
        scheme, _, token = authorization.partition(b" ")
        if scheme.lower() != b"bearer":
            raise BadRequest("Authorization", "must be 'Bearer' followed by a token")
        return Credentials(token.strip().decode("latin-1"), names)
    if _TOKEN_PARAMETER in query and method in _SAFE_METHODS:
        tokens = parse_qs(query.decode("latin-1"), keep_blank_values=True).get(ACCESS_TOKEN_PARAMETER, [])
        if len(tokens) > 1:
            raise BadRequest(ACCESS_TOKEN_PARAMETER, "may be given only once")
        if tokens:
            return Credentials(tokens[0], names)
    return Credentials(None, names)


def certificate_names(certificate: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the common names and subject alternative names of a certificate from ``ssl``."""
    subject = [value for part in certificate.get("subject", ()) for name, value in part if name == "commonName"]
    return (*subject, *(value for _, value in certificate.get("subjectAltName", ())))
