"""The principal on whose behalf code runs, and limits that a few principals cannot exhaust.

Every shared limit has a *reserve*, which its ordinary use leaves free. From the reserve, each principal may hold one
*allowance*. If more than eight principals have taken theirs, the allowance shrinks in proportion to what is left.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import ceil, inf

from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import MAX_HOSTILE_PRINCIPALS, RESERVE_ALLOWANCES
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry

MAX_SHARE = 3 / 4
"""The fraction that one principal may use of the capacity that the other principals leave free."""

current_principal: ContextVar[str | None] = ContextVar("current_principal", default=None)
"""The name of the principal whose request is being served. It selects shares and turns, and authorizes nothing.

It is None if authentication is disabled, for a gateway's own requests, and for the server's own work. The HTTP and gRPC
APIs set it, links carry it to other processes, and a task inherits it from the code that creates the task.
"""


def fits_reserve(total: int, allowance: int, free: int, allowance_count: int = RESERVE_ALLOWANCES) -> bool:
    """Return whether a principal may hold ``total`` of a reserve of ``allowance_count`` allowances.

    ``free`` is what the other principals leave of that reserve.
    """
    return total <= min(allowance, ceil(free / (allowance_count - MAX_HOSTILE_PRINCIPALS)))


class FairCapacity:
    """A limit on a shared resource, of which each principal may use ``MAX_SHARE`` of what the others leave free.

    A few principals together could take nearly everything with their shares. The last eighth of the capacity is
    therefore its reserve. The principal None has no share, and may use the whole capacity.

    A request may exceed the share if it is the only request of its principal. It may also exceed the capacity if the
    resource is idle. Without these two exceptions, a large request could never succeed.

    Attributes:
        limit: The name of the limit.
        capacity: The amount that all principals may hold together.
        used: The amount that they hold.
    """

    def __init__(
        self, limit: Limit, capacity: int, registry: LimitRegistry, *, max_excess: float = inf, min_allowance: int = 1
    ) -> None:
        """Create the limit.

        Args:
            limit: The name of the limit.
            capacity: The amount that all principals may hold together.
            registry: Reports the use of the limit.
            max_excess: The amount by which a principal's only request may exceed its share. Omit it only if the size
                of a request has a fixed maximum, such as that of an append.
            min_allowance: The size of an ordinary request. The reserve grows to at most a quarter of the capacity, so
                that an allowance covers it.
        """
        self.limit = limit
        self.capacity = capacity
        self.used = 0
        self._max_excess = max_excess
        self._reserve = min(max(capacity // 8, RESERVE_ALLOWANCES * min_allowance), capacity // 4)
        self._allowance = max(self._reserve // RESERVE_ALLOWANCES, 1)
        self._used_by: dict[str, int] = {}
        self._resources_in_use = registry.resources_in_use
        registry.declare(limit, capacity)

    def reserve(self, principal: str | None, amount: int = 1, *, held: int = 0) -> None:
        """Reserve an amount, which the caller must release. ``held`` is what the same request has reserved already.

        Raises:
            Overloaded: The amount exceeds the capacity or the principal's share.
        """
        if not self.has_space(principal, amount, held=held):
            if self.used > held and self.used + amount > self.capacity:
                raise Overloaded(self.limit)
            problem = Overloaded(self.limit).problem
            raise Overloaded(self.limit, f"this principal has used up its share, so send less at once: {problem}")
        self.charge(principal, amount)

    def has_space(self, principal: str | None, amount: int, *, held: int = 0) -> bool:
        """Return whether ``reserve`` would succeed now."""
        if not amount:
            return True
        if self.used > held and self.used + amount > self.capacity:
            return False
        if principal is None:
            return True
        own = self._used_by.get(principal, 0)
        total = own + amount
        available = self.capacity - (self.used - own)
        leaves_reserve = self.used <= held or total <= available - self._reserve
        excess = 0 if own > held else self._max_excess
        if leaves_reserve and total <= MAX_SHARE * available + excess:
            return True
        return fits_reserve(total, self._allowance, available)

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
