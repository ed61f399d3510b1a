"""The memory budget of request bodies, and their decompression within it."""

from typing import Self

from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import Overloaded
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import LARGE_UPLOAD_SLOTS, SMALL_UPLOAD_BYTES, SMALL_UPLOAD_SLOTS
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.common.threads import compute
from durable_streams_cluster.common.work_queue import SIZE_CLASS_LIMITS, WorkQueue
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.http_api.codings import gunzip

INLINE_GUNZIP_BYTES = SIZE_CLASS_LIMITS[0]
"""Content up to this size is decompressed on the event loop."""


class UploadSlots:
    """A fixed number of permits to exceed a ``BodyBudget``, of which each principal can have one.

    Attributes:
        holders: The upload of each principal that has a slot.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self.holders: dict[str | None, BodyReservation] = {}

    def acquire(self, principal: str | None, upload: "BodyReservation") -> bool:
        """Give the upload a slot if possible, and return whether it has one."""
        if len(self.holders) < self._count:
            self.holders.setdefault(principal, upload)
        return self.holders.get(principal) is upload

    def release(self, principal: str | None, upload: "BodyReservation") -> None:
        """Free the upload's slot, if it has one."""
        if self.holders.get(principal) is upload:
            del self.holders[principal]


class BodyBudget(FairCapacity):
    """The limit on the bytes of the request bodies that a process holds.

    Uploads wait for space, so incomplete ones could fill the budget and then wait for each other. An upload that finds
    no space may therefore continue in a slot, outside the budget. Small uploads have their own slots, so that stalled
    large uploads cannot block them.
    """

    def __init__(self, limit: Limit, capacity: int, registry: LimitRegistry) -> None:
        super().__init__(limit, capacity, registry)
        self.small_slots = UploadSlots(SMALL_UPLOAD_SLOTS)
        self.large_slots = UploadSlots(LARGE_UPLOAD_SLOTS)


class BodyReservation:
    """The space of one request in a ``BodyBudget``. As a context manager, it releases the space at the end."""

    def __init__(self, budget: BodyBudget) -> None:
        self.budget = budget
        self._principal = current_principal.get()
        self._size_bytes = 0
        """The bytes that count against the budget."""
        self._slots: UploadSlots | None = None
        """The slots of which this request has one, for its remaining bytes."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def grow_to(self, size_bytes: int) -> None:
        """Reserve at least ``size_bytes`` in total. Raises Overloaded."""
        budget = self.budget
        amount = size_bytes - self._size_bytes
        if amount <= 0:
            return
        try:
            budget.reserve(self._principal, amount, held=self._size_bytes)
        except Overloaded:
            slots = budget.small_slots if size_bytes <= SMALL_UPLOAD_BYTES else budget.large_slots
            if not slots.acquire(self._principal, self):
                raise
            if self._slots is not None and self._slots is not slots:
                self._slots.release(self._principal, self)
            self._slots = slots
        else:
            self._size_bytes = size_bytes

    def release(self) -> None:
        """Return all of the space."""
        self.budget.release(self._principal, self._size_bytes)
        self._size_bytes = 0
        if self._slots is not None:
            self._slots.release(self._principal, self)
            self._slots = None


class BodyDecompressor:
    """Decompresses gzip request bodies.

    The decompressed size is unknown in advance, because the client can forge the gzip trailer. Decompression therefore
    starts in the smallest ``WorkQueue`` size class. If the content exceeds that class, it is discarded and
    decompression restarts in the next one. A decompression bomb thus holds no decoded bytes while it waits for a
    thread, and it occupies the thread of a small class only briefly.
    """

    def __init__(self, max_bytes: int, auth: HttpAuthenticator) -> None:
        self._max_bytes = max_bytes
        self._auth = auth
        self._queue = WorkQueue()

    async def decompress(self, body: bytes, principal: Principal, budget: FairCapacity) -> bytes:
        """Return the content of a gzip body, and charge it to the principal's append rate limit.

        The charge is at least the size of the body. An invalid body is charged for the content that it is known to
        have, so that bombs are not free.

        Raises:
            BadRequest: The body is not valid gzip, or its content is too large.
            Overloaded: The budget or the rate limit is exceeded.
        """
        size = len(body)
        limits = [limit for limit in SIZE_CLASS_LIMITS if size <= limit < self._max_bytes]
        try:
            with budget.hold(len(body)):
                for limit in (*limits, self._max_bytes):
                    content = await self._gunzip(body, limit, principal, budget)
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

    async def _gunzip(self, body: bytes, max_bytes: int, principal: Principal, budget: FairCapacity) -> bytes | None:
        if max_bytes <= INLINE_GUNZIP_BYTES:
            return gunzip(body, max_bytes)
        async with self._queue.permit(max_bytes):
            self._auth.check_append_bytes(principal)  # Its earlier bodies in the queue may have used up the limit.
            with budget.hold(max_bytes, held=len(body)):
                return await compute(gunzip, body, max_bytes)
