"""Who asks, for as long as that is believed. The time is an argument."""

import math
from collections.abc import Callable

from durable_streams_cluster.auth.rate_limit import Usage
from durable_streams_cluster.auth.scopes import ADMIN, ALL, EVERYWHERE, PROXY, Grants, Operation, place
from durable_streams_cluster.common.errors import Forbidden, Unauthenticated
from durable_streams_cluster.common.limits import RESERVED

NEVER = math.inf


class Era:
    """From one change of the policy to the next."""

    __slots__ = ("over",)

    def __init__(self) -> None:
        self.over = False
        """Whoever was identified in it has to be judged again."""


class Counted:
    """What those of one entry of the policy have asked for since the start."""

    __slots__ = ("appended", "requests")

    def __init__(self) -> None:
        self.requests = 0
        self.appended = 0
        """Bytes."""


class Principal:
    """One who was identified. What was granted is looked at for each request, what was shown only once."""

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
        """``name``: None where nobody is asked. ``anonymous``: showed nothing: what it is told is for everybody."""
        self.grants = grants
        self._era = era
        self._counted = counted
        self.until_ms = until_ms
        """Wall time, in Unix milliseconds."""
        self.usage = usage
        """What it uses, where that is bounded."""
        self.anonymous = anonymous
        self._name = name

    def owner(self, named: str = "") -> str | None:
        """Whose a stream is that it makes. A gateway says for whom it does, as ``named``; others are not asked."""
        return (named or None) if self.grants.is_gateway else self._name

    def holds(self, now_ms: int) -> bool:
        """Whether this is still to be believed."""
        return not self._era.over and self.until_ms > now_ms

    def spend(self, now_ms: Callable[[], int], *, requests: int = 0, appended: int = 0) -> None:
        """Count what is asked for: so many requests, and bytes to append. Raises Overloaded: they come too early.

        ``now_ms``: of the steady clock.
        """
        if self.usage is not None:
            self.usage.spend(now_ms(), requests=requests, appended=appended)
        self._counted.requests += requests
        self._counted.appended += appended

    def left_ms(self, now_ms: int) -> float:
        """For how long, unless the policy changes."""
        return self.until_ms - now_ms

    def check(self, operation: Operation, path: str) -> None:
        """Raise Forbidden, or Unauthenticated: this may not be done to the stream at ``path``, be it there or not."""
        if not self.grants.allow(operation, path):
            self._refuse(f"{operation}:{place(path)}")

    def check_list(self, prefix: str) -> None:
        """Raise the same: streams whose paths begin so may not be listed."""
        if not self.grants.allow_list(prefix):
            self._refuse(f"list:{place(prefix) or EVERYWHERE}")

    def check_admin(self) -> None:
        """Raise the same: this is for operators."""
        if not self.grants.is_admin:
            self._refuse(ADMIN)

    def check_gateway(self) -> None:
        """Raise the same: this is for those who ask for others."""
        if not self.grants.is_gateway:
            self._refuse(f"{ALL}:{RESERVED}")

    def check_proxy(self) -> None:
        """Raise the same: other servers may not be asked."""
        if not self.grants.may_proxy:
            self._refuse(PROXY)

    def _refuse(self, needed: str) -> None:
        if self.anonymous:
            raise Unauthenticated(f"this takes a token that allows {needed}; none was sent", shown=False)
        raise Forbidden(f"this takes a token that allows {needed}; the one that was sent does not", needed)


ANYONE = Principal(Grants([f"{ALL}:*", f"{ALL}:__ds/", ADMIN, PROXY]), Era(), Counted(), anonymous=True)
"""Where nobody is asked who they are."""
