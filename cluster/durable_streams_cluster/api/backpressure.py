"""Read backpressure: a memory budget for response bytes that clients have not yet read.

Under pressure, pages shrink so that they fit into the socket buffer, and well-behaved readers simply read more often. A
page that cannot shrink (one large append) is rejected. The listeners disconnect readers that make no progress.

Backpressure on writes is in ``driver.admission``.
"""

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.limits import Limits


class ResponseBudget:
    """Backpressure policy that sizes and admits responses by the unsent bytes of all listeners sharing it."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.unsent_bytes = 0
        """Bytes buffered for clients. Each listener adds what it buffers and subtracts what is sent or dropped."""

    @property
    def is_under_pressure(self) -> bool:
        """Whether at least half of the budget is in use."""
        return self.unsent_bytes >= self._limits.max_unsent_bytes // 2

    def is_under_pressure_from_others(self, own_bytes: int) -> bool:
        """Return whether other responses use at least half of the budget, not counting the caller's ``own_bytes``."""
        return self.unsent_bytes - own_bytes >= self._limits.max_unsent_bytes // 2

    def page_bytes(self) -> int | None:
        """Return the page size to read in bytes, or None for the default."""
        return self._limits.backpressure_read_bytes if self.is_under_pressure else None

    def capped_page_bytes(self, requested: int) -> int | None:
        """Return :meth:`page_bytes`, capped at the size that the client requested (0: no cap)."""
        return min(filter(None, (requested, self.page_bytes())), default=None)

    def can_send(self, size: int) -> bool:
        """Return whether ``size`` bytes may be sent now. Always true for a small size, or without pressure."""
        limits, unsent = self._limits, self.unsent_bytes
        if unsent < limits.max_unsent_bytes // 2:
            return True
        return size <= limits.backpressure_read_bytes or unsent + size <= limits.max_unsent_bytes

    def check(self, size: int) -> None:
        """Raise Overloaded unless ``size`` bytes may be sent now."""
        if not self.can_send(size):
            raise Overloaded("too many response bytes are buffered for slow readers; retry the read later")

    def admit(self, page: Page) -> Page:
        """Return the page if it may be sent now; otherwise raise Overloaded."""
        self.check(page.size)
        return page
