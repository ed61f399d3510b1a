"""Per-call authentication.

Credentials are a bearer token in the call's metadata and the client certificate of its connection. A call may last for
days, so the caller is authenticated again whenever the cached principal expires or the policy changes.
"""

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from grpc.aio import ServicerContext

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Guard, Shown
from durable_streams_cluster.auth.jwt_verifier import LEEWAY_S
from durable_streams_cluster.auth.principal import ANYONE, Principal
from durable_streams_cluster.common.clock import Clock

AUTHORIZATION = "authorization"
_NAMES = ("x509_common_name", "x509_subject_alternative_name")


class Caller:
    """The client of one call, authenticated on demand."""

    __slots__ = ("_clock", "_found", "_guard", "_shown")

    def __init__(self, guard: Guard | None, clock: Clock, shown: Shown) -> None:
        """Pass None as ``guard`` only if authentication is disabled."""
        self._guard = guard
        self._clock = clock
        self._shown = shown
        self._found: Principal | None = None

    async def who(self) -> Principal:
        """Return the caller's principal, authenticating again if the cached one is no longer valid.

        Raises:
            Unauthenticated: The credentials are invalid.
            Unavailable: The credentials cannot be verified right now.
        """
        if self._guard is None:
            return ANYONE
        found = self._found
        if found is None or not found.holds(self._clock.wall_ms()):
            found = self._found = await self._guard.identify(self._shown)
        return found

    async def asks(self, appended: int = 0) -> Principal:
        """Authenticate the caller and charge one request and its appended bytes to the caller's rate limit.

        Raises:
            Overloaded: The rate limit is exceeded.
            Unauthenticated: The credentials are invalid.
            Unavailable: The credentials cannot be verified right now.
        """
        who = await self.who()
        if self._guard is not None:
            who.spend(self._clock.steady_ms, requests=1, appended=appended)
        return who

    @contextmanager
    def until_it_ends(self, who: Principal, end: Callable[[], None]) -> Iterator[None]:
        """Schedule a callback for the nominal expiry of the credentials, unless the block exits first.

        The server accepts credentials for ``LEEWAY_S`` longer to allow for clock skew. A client that has refreshed its
        token can therefore reconnect before any of its requests is rejected.
        """
        left_s = who.left_ms(self._clock.wall_ms()) / 1000
        if left_s > LEEWAY_S:  # Credentials that are already within the leeway remain usable until it ends.
            left_s -= LEEWAY_S
        ending = asyncio.get_running_loop().call_later(left_s, end) if left_s < math.inf else None
        try:
            yield
        finally:
            if ending is not None:
                ending.cancel()


class CallerFactory:
    """Factory that reads a call's credentials into a :class:`Caller`."""

    def __init__(self, guard: Guard | None, clock: Clock) -> None:
        """Pass None as ``guard`` only if authentication is disabled."""
        self._guard = guard
        self._clock = clock

    def of(self, context: ServicerContext[Any, Any]) -> Caller:
        """Return the caller of an RPC, not yet authenticated. Raises BadRequest if its credentials are malformed."""
        return Caller(self._guard, self._clock, Shown() if self._guard is None else _shown(context))


def _shown(context: ServicerContext[Any, Any]) -> Shown:
    found = context.auth_context()
    names = tuple(each.decode("utf-8", "replace") for name in _NAMES for each in found.get(name, ()))
    given = dict(context.invocation_metadata() or ()).get(AUTHORIZATION)
    if given is None:
        return Shown(None, names)
    scheme, _, token = str(given).partition(" ")
    if scheme.lower() != "bearer":
        raise BadRequest(AUTHORIZATION, "must have the form 'Bearer <token>'")
    return Shown(token.strip(), names)
