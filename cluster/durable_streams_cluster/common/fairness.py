"""The principal on whose behalf code runs, and limits that no single principal can exhaust."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry

MAX_SHARE = 3 / 4
"""The fraction that one principal may use of the capacity that the other principals leave free."""
RESERVE_DIVISOR = 16
"""The last 1/16 of a capacity is its reserve. A principal may use the reserve while it holds at most 1/16 of it."""

current_principal: ContextVar[str | None] = ContextVar("current_principal", default=None)
"""The name of the principal whose request is being served. It selects shares and turns, and authorizes nothing.

It is None if authentication is disabled, for a gateway's own requests, and for the server's own work. The HTTP and gRPC
APIs set it, links carry it to other processes, and a task inherits it from the code that creates the task.
"""


class FairCapacity:
    """A limit on a shared resource, of which each principal may use ``MAX_SHARE`` of what the others leave free.

    A few principals together could take nearly everything with their shares. The end of the capacity is therefore
    reserved for principals that hold little. The principal None has no share, and may use the whole capacity.

    A request may exceed the share if it is the only request of its principal. It may also exceed the capacity if the
    resource is idle. Without these two exceptions, a large request could never succeed.

    Attributes:
        limit: The name of the limit.
        capacity: The amount that all principals may hold together.
        used: The amount that they hold.
    """

    def __init__(self, limit: Limit, capacity: int, registry: LimitRegistry, *, max_excess: float = inf) -> None:
        """Create the limit.

        ``max_excess`` is the amount by which a principal's only request may exceed its share. Omit it only if the
        size of a request has a fixed maximum, such as that of an append.
        """
        self.limit = limit
        self.capacity = capacity
        self.used = 0
        self._max_excess = max_excess
        self._reserve = capacity // RESERVE_DIVISOR
        self._small_amount = self._reserve // RESERVE_DIVISOR
        self._used_by: dict[str, int] = {}
        self._resources_in_use = registry.resources_in_use
        registry.declare(limit, capacity)

    def reserve(self, principal: str | None, amount: int = 1, *, held: int = 0) -> None:
        """Reserve an amount, which the caller must release. ``held`` is what the same request has reserved already.

        Raises:
            Overloaded: The amount exceeds the capacity or the principal's share.
        """
        if self.used > held and self.used + amount > self.capacity:
            raise Overloaded(self.limit)
        if principal is not None and amount:
            total = self._used_by.get(principal, 0) + amount
            if total > self._small_amount and not self._fits_share(total, amount, held):
                problem = Overloaded(self.limit).problem
                raise Overloaded(self.limit, f"this principal has used up its share, so send less at once: {problem}")
        self.charge(principal, amount)

    def _fits_share(self, total: int, amount: int, held: int) -> bool:
        """Return whether a principal may reserve ``amount``, after which it holds ``total``."""
        own = total - amount
        available = self.capacity - (self.used - own)
        if self.used > held and total > available - self._reserve:
            return False
        excess = 0 if own > held else self._max_excess
        return total <= MAX_SHARE * available + excess

    @property
    def max_request(self) -> float:
        """The most that a principal can reserve while the resource is idle."""
        return MAX_SHARE * self.capacity + self._max_excess

    def is_used_by(self, principal: str) -> bool:
        """Return whether the principal holds any amount."""
        return principal in self._used_by

    def charge(self, principal: str | None, amount: int = 1) -> None:
        """Reserve an amount even if it exceeds the limit, for work that has been admitted already."""
        if principal is not None and amount:
            self._used_by[principal] = self._used_by.get(principal, 0) + amount
        if not self.used:
            self._resources_in_use[self] = None
        self.used += amount

    def release(self, principal: str | None, amount: int = 1) -> None:
        """Return an amount that the principal has reserved."""
        self.used -= amount
        if not self.used:
            self._resources_in_use.pop(self, None)
        if principal is not None and amount:
            self._used_by[principal] -= amount
            if not self._used_by[principal]:
                del self._used_by[principal]

    @contextmanager
    def hold(self, amount: int = 1, *, held: int = 0) -> Iterator[None]:
        """Reserve an amount for the current principal during the block. Raises like ``reserve``."""
        principal = current_principal.get()
        self.reserve(principal, amount, held=held)
        try:
            yield
        finally:
            self.release(principal, amount)
