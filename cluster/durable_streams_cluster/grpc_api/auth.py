"""Per-call authentication.

Credentials are a bearer token in the call's metadata and the client certificate of its connection. A call may last for
days, so the caller is authenticated again whenever the cached principal expires or the policy changes.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from grpc.aio import ServicerContext

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Authenticator, Credentials
from durable_streams_cluster.auth.jwt_verifier import LEEWAY_S
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL, Authorize, Principal
from durable_streams_cluster.auth.revocation import AccessRevoked
from durable_streams_cluster.common.clock import Clock

AUTHORIZATION = "authorization"
_CERTIFICATE_NAME_PROPERTIES = ("x509_common_name", "x509_subject_alternative_name")


def allow_any_principal(_principal: Principal) -> None:
    """Authorize a call that needs no scope, or whose scopes are checked for each of its requests."""


class Caller:
    """The client of one call, authenticated on demand."""

    __slots__ = ("_authenticator", "_clock", "_credentials", "_principal", "peer")

    def __init__(
        self, authenticator: Authenticator | None, clock: Clock, credentials: Credentials, peer: str = ""
    ) -> None:
        """Pass None as ``authenticator`` only if authentication is disabled."""
        self._authenticator = authenticator
        self._clock = clock
        self._credentials = credentials
        self.peer = peer
        """gRPC's name for the caller's connection. Empty if authentication is disabled."""
        self._principal = UNRESTRICTED_PRINCIPAL if authenticator is None else None

    @property
    def principal(self) -> Principal:
        """The most recently authenticated principal. Available after :meth:`admit`."""
        assert self._principal is not None
        return self._principal

    @property
    def lacks_credentials(self) -> bool:
        """Whether authentication is enabled and the caller is anonymous. Available after :meth:`admit`."""
        return self._authenticator is not None and self.principal.is_anonymous

    async def authenticate(self) -> Principal:
        """Return the caller's principal, authenticating again if the cached one is no longer valid.

        Raises:
            Unauthenticated: The credentials are invalid.
            Unavailable: The credentials cannot be verified right now.
        """
        principal = self.authenticate_nowait()
        if principal is None:
            assert self._authenticator is not None
            principal = self._principal = await self._authenticator.authenticate(self._credentials)
        return principal

    def authenticate_nowait(self) -> Principal | None:
        """Return the cached principal if it is still valid, otherwise None."""
        principal = self._principal
        if self._authenticator is None or (principal is not None and principal.is_valid(self._clock.wall_ms())):
            return principal
        return None

    def charge(self, principal: Principal, requests: int, append_bytes: int, *, is_heartbeat: bool = False) -> None:
        """Charge the rate limits of the caller's principal. Raises Overloaded if one is exceeded."""
        if self._authenticator is not None:
            principal.charge(
                self._clock.monotonic_ms, requests=requests, append_bytes=append_bytes, is_heartbeat=is_heartbeat
            )

    async def admit(
        self, authorize: Authorize, *, requests: int = 1, append_bytes: int = 0, is_heartbeat: bool = False
    ) -> Principal:
        """Authenticate the caller, charge its rate limits, and authorize its request.

        Raises:
            Forbidden: ``authorize`` denied the request.
            Overloaded: The rate limit is exceeded.
            Unauthenticated: The credentials are invalid.
            Unavailable: The credentials cannot be verified right now.
        """
        principal = await self.authenticate()
        self.charge(principal, requests, append_bytes, is_heartbeat=is_heartbeat)
        authorize(principal)
        return principal

    async def cancel_on_revocation[T](self, authorize: Authorize, operation: Awaitable[T]) -> T:
        """Await an admitted operation. If it loses its authorization, cancel it and raise like :meth:`admit`."""
        if self._authenticator is None:
            return await operation
        try:
            return await self._authenticator.revocations.cancel_on_revocation(self.principal, authorize, operation)
        except AccessRevoked as revoked:
            raise revoked.denial from None

    @contextmanager
    def on_expiry(self, callback: Callable[[], None]) -> Iterator[None]:
        """Schedule a callback for the nominal expiry of the credentials, unless the block exits first.

        The server accepts credentials for ``LEEWAY_S`` longer to allow for clock skew. A client that has refreshed its
        token can therefore reconnect before any of its requests is rejected.
        """
        remaining_s = self.principal.remaining_ms(self._clock.wall_ms()) / 1000
        if remaining_s > LEEWAY_S:  # Credentials that are already within the leeway remain usable until it ends.
            remaining_s -= LEEWAY_S
        timer = asyncio.get_running_loop().call_later(remaining_s, callback) if remaining_s < math.inf else None
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()


def read_metadata(context: ServicerContext[Any, Any], key: str) -> str | None:
    """Return a value of the call's request metadata, or None if the client has not sent it."""
    value = dict(context.invocation_metadata() or ()).get(key)
    return None if value is None else str(value)


def read_credentials(context: ServicerContext[Any, Any]) -> Credentials:
    """Return the credentials of a call. Raises BadRequest if they are malformed."""
    auth_context = context.auth_context()
    names = tuple(
        value.decode("utf-8", "replace")
        for name in _CERTIFICATE_NAME_PROPERTIES
        for value in auth_context.get(name, ())
    )
    header = read_metadata(context, AUTHORIZATION)
    if header is None:
        return Credentials(None, names)
    scheme, _, token = header.partition(" ")
    if scheme.lower() != "bearer":
        raise BadRequest(AUTHORIZATION, "must have the form 'Bearer <token>'")
    return Credentials(token.strip(), names)
