"""The authenticated caller and its authorization checks. The current time is always an argument."""

import math
from collections.abc import Callable

from durable_streams_cluster.auth.rate_limit import Usage
from durable_streams_cluster.auth.scopes import ADMIN, ALL, EVERYWHERE, PROXY, Grants, Operation, place
from durable_streams_cluster.common.errors import Forbidden, Unauthenticated
from durable_streams_cluster.common.limits import RESERVED

NEVER = math.inf


class Era:
    """The period between two changes of the policy or of an issuer's keys."""

    __slots__ = ("over",)

    def __init__(self) -> None:
        self.over = False
        """Whether the principals authenticated in this epoch must authenticate again."""


class Counted:
    """Usage totals of all principals of one policy entry since the process started."""

    __slots__ = ("appended", "requests")

    def __init__(self) -> None:
        self.requests = 0
        self.appended = 0


class Principal:
    """An authenticated caller. Its credentials are verified once, and its scopes are checked on every request."""

    __slots__ = ("_counted", "_era", "_name", "anonymous", "grants", "until_ms", "usage")

    def __init__(
        self,
        grants: Grants,
        era: Era,
        counted: Counted,
        until_ms: float = NEVER,
        usage: Usage | None = None,
        *,
        name: str | None = None,
        anonymous: bool = False,
    ) -> None:
        """Initialize the principal.

        ``name`` is None if authentication is disabled. ``anonymous`` means that the caller presented no credentials, so
        responses to it are public.
        """
        self.grants = grants
        self._era = era
        self._counted = counted
        self.until_ms = until_ms
        """Expiry time, in Unix milliseconds."""
        self.usage = usage
        """The principal's rate limiter, or None if it has no traffic limits."""
        self.anonymous = anonymous
        self._name = name

    def owner(self, named: str = "") -> str | None:
        """Return the owner to record for a stream that this principal creates.

        A gateway creates streams on behalf of the principal ``named``. The argument is ignored for all other callers.
        """
        return (named or None) if self.grants.is_gateway else self._name

    def holds(self, now_ms: int) -> bool:
        """Return whether the principal has neither expired nor been invalidated by a policy change."""
        return not self._era.over and self.until_ms > now_ms

    def spend(self, now_ms: Callable[[], int], *, requests: int = 0, appended: int = 0) -> None:
        """Charge requests and append bytes against the rate limits, and count them for metrics.

        Args:
            now_ms: Returns the monotonic time in milliseconds.
            requests: The number of requests.
            appended: The number of bytes to append.

        Raises:
            Overloaded: A rate limit is exceeded.
        """
        if self.usage is not None:
            self.usage.spend(now_ms(), requests=requests, appended=appended)
        self._counted.requests += requests
        self._counted.appended += appended

    def left_ms(self, now_ms: int) -> float:
        """Return the milliseconds until the principal expires. A policy change can invalidate it sooner."""
        return self.until_ms - now_ms

    def check(self, operation: Operation, path: str) -> None:
        """Authorize an operation on the stream at ``path``, whether or not the stream exists.

        Raises:
            Forbidden: The principal lacks the scope.
            Unauthenticated: The principal lacks the scope and is anonymous.
        """
        if not self.grants.allow(operation, path):
            self._refuse(f"{operation}:{place(path)}")

    def check_list(self, prefix: str) -> None:
        """Authorize listing the streams whose paths start with ``prefix``. Raises like ``check``."""
        if not self.grants.allow_list(prefix):
            self._refuse(f"list:{place(prefix) or EVERYWHERE}")

    def check_admin(self) -> None:
        """Require the ``admin`` scope. Raises like ``check``."""
        if not self.grants.is_admin:
            self._refuse(ADMIN)

    def check_gateway(self) -> None:
        """Require the scope of a gateway, which acts on behalf of other principals. Raises like ``check``."""
        if not self.grants.is_gateway:
            self._refuse(f"{ALL}:{RESERVED}")

    def check_proxy(self) -> None:
        """Require the ``proxy`` scope, which allows requests to upstream servers. Raises like ``check``."""
        if not self.grants.may_proxy:
            self._refuse(PROXY)

    def _refuse(self, needed: str) -> None:
        if self.anonymous:
            raise Unauthenticated(f"authentication required: no token was sent; required scope: {needed}", shown=False)
        raise Forbidden(f"permission denied: the token lacks the required scope: {needed}", needed)


ANYONE = Principal(Grants([f"{ALL}:*", f"{ALL}:__ds/", ADMIN, PROXY]), Era(), Counted(), anonymous=True)
"""The principal of every request when authentication is disabled."""
