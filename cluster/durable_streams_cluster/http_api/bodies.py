"""The memory budget of request bodies, and their decompression within it."""

from collections import Counter
from typing import Self

from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import FairCapacity, current_principal, fits_reserve
from durable_streams_cluster.common.limits import ORDINARY_WRITE_BYTES, TRANSFER_RESERVE_ALLOWANCES, Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.common.threads import compute
from durable_streams_cluster.common.work_queue import SIZE_CLASS_LIMITS, WorkQueue
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.http_api.codings import gunzip

INLINE_GUNZIP_BYTES = SIZE_CLASS_LIMITS[0]
"""Content up to this size is decompressed on the event loop."""


class UploadReserve:
    """The reserve of a ``BodyBudget`` (see ``common.fairness``), in which an allowance covers the largest body.

    Attributes:
        used: The bytes that all principals hold.
    """

    def __init__(self, allowance: int) -> None:
        self._allowance = allowance
        self._used_by = Counter[str | None]()
        self.used = 0

    def acquire(self, principal: str | None, amount: int) -> bool:
        """Take ``amount`` bytes if the principal may hold them, and return whether it has them."""
        own = self._used_by[principal]
        # A principal's stalled large uploads must not block its ordinary ones.
        headroom = ORDINARY_WRITE_BYTES if amount > ORDINARY_WRITE_BYTES else 0
        free = TRANSFER_RESERVE_ALLOWANCES * self._allowance - (self.used - own)
        if not fits_reserve(own + amount + headroom, self._allowance, free, TRANSFER_RESERVE_ALLOWANCES):
            return False
        self._used_by[principal] += amount
        self.used += amount
        return True

    def release(self, principal: str | None, amount: int) -> None:
        """Return bytes that the principal has acquired."""
        self.used -= amount
        self._used_by[principal] -= amount
        if not self._used_by[principal]:
            del self._used_by[principal]


class BodyBudget(FairCapacity):
    """The limit on the bytes of the request bodies that a process holds.

    Uploads wait for space, so incomplete ones could fill the budget and then wait for each other. An upload that finds
    no space therefore continues in a reserve outside the budget, where it takes the space for all its remaining bytes.
    """

    def __init__(self, limit: Limit, capacity: int, limits: Limits, registry: LimitRegistry) -> None:
        super().__init__(limit, capacity, registry)
        self.max_body_bytes = limits.max_append_bytes
        self.upload_reserve = UploadReserve(limits.upload_allowance_bytes)


class BodyReservation:
    """The space of one request in a ``BodyBudget``. As a context manager, it releases the space at the end."""

    def __init__(self, budget: BodyBudget) -> None:
        self._budget = budget
        self._principal = current_principal.get()
        self._size_bytes = 0
        """The size up to which the request needs no further space."""
        self._budget_bytes = 0
        self._reserve_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def grow_to(self, size_bytes: int, *, final_bytes: int = 0) -> None:
        """Reserve at least ``size_bytes`` in total, for a body that may grow to ``final_bytes``. Raises Overloaded."""
        budget = self._budget
        amount = size_bytes - self._size_bytes
        if amount <= 0:
            return
        try:
            budget.reserve(self._principal, amount, held=self._budget_bytes)
        except Overloaded:
            size_bytes = max(size_bytes, final_bytes)
            # A decoded multiplexed read can be larger than any body.
            amount = min(size_bytes - self._size_bytes, budget.max_body_bytes - self._reserve_bytes)
            if not budget.upload_reserve.acquire(self._principal, amount):
                raise
            self._reserve_bytes += amount
        else:
            self._budget_bytes += amount
        self._size_bytes = size_bytes

    def release(self) -> None:
        """Return all of the space."""
        self._budget.release(self._principal, self._budget_bytes)
        if self._reserve_bytes:
            self._budget.upload_reserve.release(self._principal, self._reserve_bytes)
        self._size_bytes = 0
        self._budget_bytes = 0
        self._reserve_bytes = 0


class BodyDecompressor:
    """Decompresses gzip request bodies.

    The decompressed size is unknown in advance, because the client can forge the gzip trailer. Decompression therefore
    starts in the smallest ``WorkQueue`` size class. If the content exceeds that class, it is discarded and
    decompression restarts in the next one. A decompression bomb thus holds no decoded bytes while it waits for a
    thread, and it occupies the thread of a small class only briefly. Each class decompresses one body at a time, which
    bounds the memory of the content.
    """

    def __init__(self, max_bytes: int, auth: HttpAuthenticator) -> None:
        self._max_bytes = max_bytes
        self._auth = auth
        self._queue = WorkQueue()

    async def decompress(self, body: bytes, principal: Principal) -> bytes:
        """Return the content of a gzip body, and charge it to the principal's append rate limit.

        The charge is at least the size of the body. An invalid body is charged for the content that it is known to
        have, so that bombs are not free.

        Raises:
            BadRequest: The body is not valid gzip, or its content is too large.
            Overloaded: The rate limit is exceeded.
        """
        size = len(body)
        limits = [limit for limit in SIZE_CLASS_LIMITS if size <= limit < self._max_bytes]
        try:
            for limit in (*limits, self._max_bytes):
                content = await self._gunzip(body, limit, principal)
                if content is not None:
                    break
                size = limit
        except BadRequest:
            self._auth.charge(principal, append_bytes=size)
            raise
        self._auth.charge(principal, append_bytes=size if content is None else max(len(body), len(content)))
        if content is None:
            raise BadRequest("body", f"is larger than {self._max_bytes} bytes after decompression", TOO_LARGE)
        return content

    async def _gunzip(self, body: bytes, max_bytes: int, principal: Principal) -> bytes | None:
        if max_bytes <= INLINE_GUNZIP_BYTES:
            return gunzip(body, max_bytes)
        async with self._queue.permit(max_bytes):
            self._auth.check_append_bytes(principal)  # Its earlier bodies in the queue may have used up the limit.
            return await compute(gunzip, body, max_bytes)
