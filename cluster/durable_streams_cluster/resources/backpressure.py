"""Read backpressure: a memory budget for response bytes that clients have not yet read.

Under pressure, pages shrink so that they fit into the socket buffer, and well-behaved readers simply read more often. A
page that cannot shrink (one large append) is rejected. The listeners disconnect readers that make no progress.

One principal can fill the budget. It therefore has a reserve in addition (see ``common.fairness``), in which the
allowance of a principal covers the largest page.

Backpressure on writes is in ``driver.admission``.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import current_principal, fits_reserve
from durable_streams_cluster.common.limits import TRANSFER_RESERVE_ALLOWANCES, Limits
from durable_streams_cluster.common.named_limits import Limit, Usage

SHED_FACTOR = 1.5
"""The threshold of ``should_shed``, as a multiple of the budget. Only responses that are never rejected reach it."""


class ResponseBudget:
    """Backpressure policy that sizes and admits responses by the unsent bytes of all listeners sharing it."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.unsent_bytes = 0
        """The bytes that are buffered for all clients."""
        self.unencoded_bytes = 0
        """The part of ``unsent_bytes`` that HTTP responses have yet to encode and pass to their connections."""
        self._unsent_by_principal: dict[str, int] = {}

    def measure(self) -> Usage:
        """Return the unsent bytes and their budget."""
        return Usage(self.unsent_bytes, self._limits.max_unsent_bytes)

    def charge(self, principal: str | None, change: int) -> None:
        """Count bytes that were buffered for a principal, or, if ``change`` is negative, sent or dropped."""
        self.unsent_bytes += change
        if principal is not None and (own := self._unsent_by_principal.pop(principal, 0) + change):
            self._unsent_by_principal[principal] = own

    @contextmanager
    def hold(self, size: int) -> Iterator[None]:
        """Charge ``size`` bytes to the current principal during the block."""
        principal = current_principal.get()
        self.charge(principal, size)
        try:
            yield
        finally:
            self.charge(principal, -size)

    @contextmanager
    def hold_unencoded(self, size: int) -> Iterator[None]:
        """Like ``hold``, for the data of an HTTP response that is encoded as the client reads it."""
        self.unencoded_bytes += size
        try:
            with self.hold(size):
                yield
        finally:
            self.unencoded_bytes -= size

    @property
    def is_under_pressure(self) -> bool:
        """Whether at least half of the budget is in use."""
        return self.unsent_bytes >= self._limits.max_unsent_bytes // 2

    @property
    def is_filled_by_principal(self) -> bool:
        """Whether the current principal alone has filled the budget. It is False if there is no principal."""
        principal = current_principal.get()
        return principal is not None and self._unsent_by_principal.get(principal, 0) >= self._limits.max_unsent_bytes

    def should_shed(self, size: int) -> bool:
        """Return whether a stalled response of ``size`` bytes to the current principal must be dropped.

        That is the case if the principal's other responses exceed the threshold, or if all principals together exceed
        twice the threshold. Each adds at most the threshold to that sum, so no principal can cause it alone. A
        principal that is within its allowance loses no response.
        """
        threshold = SHED_FACTOR * self._limits.max_unsent_bytes
        principal = current_principal.get()
        if self.unsent_bytes - size <= threshold:
            return False
        if principal is None or self._unsent_by_principal.get(principal, 0) - size > threshold:
            return True
        if self._fits_reserve(principal, 0):
            return False
        return sum(min(own, threshold) for own in self._unsent_by_principal.values()) > 2 * threshold

    def page_bytes(self) -> int | None:
        """Return the page size to read in bytes, or None for the default."""
        return self._limits.backpressure_read_bytes if self.is_under_pressure else None

    def capped_page_bytes(self, requested: int) -> int | None:
        """Return :meth:`page_bytes`, capped at the size that the client requested (0: no cap)."""
        return min(filter(None, (requested, self.page_bytes())), default=None)

    def can_send(self, size: int) -> bool:
        """Return whether the current principal may be sent ``size`` bytes now. A small size is always allowed."""
        limits = self._limits
        unsent = self.unsent_bytes
        if unsent < limits.max_unsent_bytes // 2:
            return True
        if size <= limits.backpressure_read_bytes or unsent + size <= limits.max_unsent_bytes:
            return True
        principal = current_principal.get()
        return principal is not None and self._fits_reserve(principal, size)

    def _fits_reserve(self, principal: str, size: int) -> bool:
        """Return whether the reserve covers the principal's unsent bytes and ``size`` more."""
        allowance = self._limits.response_allowance_bytes
        own = self._unsent_by_principal.get(principal, 0)
        if own + size > allowance:
            return False
        # Small responses are always sent, so a principal can exceed its allowance. That must not use up the reserve.
        within_allowances = sum(min(unsent, allowance) for unsent in self._unsent_by_principal.values())
        used_by_others = min(within_allowances, self.unsent_bytes - self._limits.max_unsent_bytes) - own
        free = TRANSFER_RESERVE_ALLOWANCES * allowance - used_by_others
        return fits_reserve(own + size, allowance, free, TRANSFER_RESERVE_ALLOWANCES)

    def check(self, size: int) -> None:
        """Raise Overloaded unless ``size`` bytes may be sent now."""
        if not self.can_send(size):
            raise Overloaded(Limit.RESPONSE_BYTES)

    def admit(self, page: Page) -> Page:
        """Return the page if it may be sent now; otherwise raise Overloaded."""
        self.check(page.size)
        return page
