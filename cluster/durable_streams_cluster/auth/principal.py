"""The authenticated caller and its authorization checks. The current time is always an argument."""

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import NoReturn

from durable_streams_cluster.auth.credential_ref import ANONYMOUS_CREDENTIAL, CredentialRef
from durable_streams_cluster.auth.rate_limit import RateLimiter
from durable_streams_cluster.auth.scopes import ADMIN, ALL, PROXY, REVOKE, WILDCARD, Operation, Scopes, encode_path
from durable_streams_cluster.common.errors import Forbidden, Unauthenticated
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.common.text import truncate

NO_EXPIRY = math.inf
MAX_QUOTED_SCOPE_CHARS = 1100
"""An error truncates a longer required scope. The limit fits the longest unescaped path."""


@dataclass(eq=False, slots=True, weakref_slot=True)
class PolicyEpoch:
    """The period between two changes of the policy, of an issuer's keys or of one subject's revocations."""

    has_ended: bool = False
    """Whether the principals authenticated in this epoch must authenticate again."""


@dataclass(eq=False, slots=True)
class UsageCounters:
    """Usage totals of all principals of one policy entry since the process started."""

    requests: int = 0
    append_bytes: int = 0


@dataclass(eq=False, repr=False, slots=True)
class Principal:
    """An authenticated caller. Its credentials are verified once, and its scopes are checked on every request."""

    scopes: Scopes
    _epoch: PolicyEpoch
    _counters: UsageCounters
    expires_at_ms: float = NO_EXPIRY
    """Expiry time, in Unix milliseconds."""
    rate_limiter: RateLimiter | None = None
    """The principal's rate limiter, or None if it has no traffic limits."""
    name: str | None = None
    """None if authentication is disabled."""
    credential: CredentialRef = ANONYMOUS_CREDENTIAL
    """The reference to store with anything that acts later on this principal's authority."""
    is_delegated: bool = False
    """Whether this is one user of a backend. It has the backend's credential and scopes, but its own limits."""
    is_anonymous: bool = field(init=False)
    """Whether the caller presented no credentials, so that responses to it are public."""

    def __post_init__(self) -> None:
        self.is_anonymous = self.credential == ANONYMOUS_CREDENTIAL

    def for_user(self, user: str) -> Principal:
        """Return the principal of one of this backend's users. The caller must give it a rate limiter of its own."""
        # No other principal has a line feed in its name, because an unprintable subject is replaced by its digest.
        return replace(self, name=f"{self.name or ''}\n{user}", is_delegated=True)

    def owner(self) -> str | None:
        """Return the owner to record for a stream that this principal creates. A gateway itself owns nothing."""
        return None if self.scopes.is_gateway else self.name

    @property
    def is_stale(self) -> bool:
        """Whether the ``PolicyEpoch`` in which this principal was authenticated has ended."""
        return self._epoch.has_ended

    def is_valid(self, now_ms: int) -> bool:
        """Return whether the principal has neither expired nor been invalidated by a policy change."""
        return not self._epoch.has_ended and self.expires_at_ms > now_ms

    def charge(
        self, now_ms: Callable[[], int], *, requests: int = 0, append_bytes: int = 0, is_heartbeat: bool = False
    ) -> None:
        """Charge requests and append bytes against the rate limits, and count them for metrics.

        Args:
            now_ms: Returns the monotonic time in milliseconds.
            requests: The number of requests.
            append_bytes: The number of bytes to append.
            is_heartbeat: Whether the request is a heartbeat of a writer lease, which has a separate allowance.

        Raises:
            Overloaded: A rate limit is exceeded.
        """
        if self.rate_limiter is not None:
            self.rate_limiter.charge(now_ms(), requests=requests, append_bytes=append_bytes, is_heartbeat=is_heartbeat)
        self._counters.requests += requests
        self._counters.append_bytes += append_bytes

    def live_read(self) -> AbstractContextManager[None]:
        """Count the block against the limit of live reads. Raises Overloaded if the limit is reached."""
        return nullcontext() if self.rate_limiter is None else self.rate_limiter.live_read()

    def count_free_live_reads(self) -> int | None:
        """Return how many more live reads the principal may open now, or None if it has no limit."""
        limiter = self.rate_limiter
        if limiter is None or limiter.limits.live_reads is None:
            return None
        return limiter.limits.live_reads - limiter.live_reads

    def remaining_ms(self, now_ms: int) -> float:
        """Return the milliseconds until the principal expires. A policy change can invalidate it sooner."""
        return self.expires_at_ms - now_ms

    def check(self, operation: Operation, path: str) -> None:
        """Authorize an operation on the stream at ``path``, whether or not the stream exists.

        Raises:
            Forbidden: The principal lacks the scope.
            Unauthenticated: The principal lacks the scope and is anonymous.
        """
        if not self.scopes.allows(operation, path):
            self.deny(operation, path)

    def deny(self, operation: Operation, path: str) -> NoReturn:
        """Raise the error of ``check`` for a missing scope."""
        self._deny(f"{operation}:{encode_path(path) or WILDCARD}")

    def check_repeated_create(self, path: str) -> None:
        """Authorize a create request that may only confirm an existing stream. Raises like ``check``.

        The official clients send one before they read or append. Either scope already reveals that the stream exists.
        """
        if not (self.scopes.allows("read", path) or self.scopes.allows("append", path)):
            self.check("create", path)

    def check_list(self, prefix: str) -> None:
        """Authorize listing the streams whose paths start with ``prefix``. Raises like ``check``."""
        if not self.scopes.allows_listing(prefix):
            self._deny(f"list:{encode_path(prefix) or WILDCARD}")

    def check_subscriber(self) -> None:
        """Require a ``subscribe`` scope for any path. Raises like ``check``."""
        if not self.scopes.may_subscribe:
            self._deny("subscribe:PATH")

    def check_admin(self) -> None:
        """Require the ``admin`` scope. Raises like ``check``."""
        if not self.scopes.is_admin:
            self._deny(ADMIN)

    def check_revoke(self) -> None:
        """Require the ``revoke`` or ``admin`` scope. Raises like ``check``."""
        if not (REVOKE in self.scopes.texts or self.scopes.is_admin):
            self._deny(REVOKE)

    def check_link(self) -> None:
        """Require the scopes of a gateway, whose requests are not authorized one by one. Raises like ``check``."""
        if not self.scopes.is_gateway:
            self._deny(f"{ALL}:{RESERVED_PREFIX}")
        if not self.scopes.allows_all_streams:
            self._deny(f"{ALL}:{WILDCARD}")

    def check_proxy(self) -> None:
        """Require the ``proxy`` scope, which allows requests to upstream servers. Raises like ``check``."""
        if not self.scopes.may_proxy:
            self._deny(PROXY)

    def _deny(self, required_scope: str) -> NoReturn:
        required_scope = truncate(required_scope, MAX_QUOTED_SCOPE_CHARS)
        if self.is_anonymous:
            raise Unauthenticated(
                f"authentication required: no token was sent; required scope: {required_scope}", has_credentials=False
            )
        raise Forbidden(f"permission denied: the token lacks the required scope: {required_scope}", required_scope)


Authorize = Callable[[Principal], None]
"""The permission check of one operation. It raises like ``Principal.check``, and has no side effects."""

UNRESTRICTED_PRINCIPAL = Principal(Scopes([f"{ALL}:*", f"{ALL}:__ds/", ADMIN, PROXY]), PolicyEpoch(), UsageCounters())
"""The principal of every request when authentication is disabled."""

PUBLIC_PRINCIPAL = Principal(Scopes([]), PolicyEpoch(), UsageCounters())
"""The principal of a route that needs no credentials. It has no scopes."""
