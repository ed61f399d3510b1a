"""Round-robin scheduling of the partial batches of one client's producers on one shard.

A batch cannot grow once it is sent. If hundreds of producers all had a batch in the queue of a saturated node, a record
would wait for that queue twice: first for its producer's previous batch, then for its own. The window moves the queue
into the client, where a waiting producer keeps collecting records, so a record waits for it only once.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from contextvars import Context, copy_context

WINDOW_BATCHES = 128
"""The number of permits. It must be large enough to keep a node busy while responses are in transit."""
GRANT_BATCHES = 32
"""The permits granted per event loop iteration. The node can start on these batches while the client encodes more."""
PERMIT_TIMEOUT_S = 0.025
"""The time after which an unacknowledged batch loses its permit.

Stalled streams therefore cannot block the others, and a distant cluster still gets about 5,000 batches per second.
"""

SendBatch = Callable[[], bool]
"""A function that sends a producer's waiting records, and returns whether it has sent any."""


class SendWindow:
    """A limit on the partial batches in flight. Producers get free permits in the order in which they asked."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[SendBatch, Context]] = deque()
        self._expires_at_s: OrderedDict[SendBatch, float] = OrderedDict()
        """The holders of permits and the expiry time of each, earliest first."""
        self._is_grant_scheduled = False
        self._expiry_timer: asyncio.TimerHandle | None = None

    def request(self, send: SendBatch) -> None:
        """Call ``send`` once a permit is free, but not before the next event loop iteration."""
        self._waiting.append((send, copy_context()))  # The context holds the caller's trace.
        self._schedule_grant()

    def release(self, send: SendBatch) -> None:
        """Free the permit that ``send`` holds, if any."""
        if self._expires_at_s.pop(send, None) is not None and self._waiting:
            self._schedule_grant()

    def _schedule_grant(self) -> None:
        if not self._is_grant_scheduled:
            self._is_grant_scheduled = True
            asyncio.get_running_loop().call_soon(self._grant)

    def _grant(self) -> None:
        self._is_grant_scheduled = False
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        expires_at_s = self._expires_at_s
        while expires_at_s and next(iter(expires_at_s.values())) <= now_s:
            expires_at_s.popitem(last=False)
        for _ in range(min(len(self._waiting), WINDOW_BATCHES - len(expires_at_s), GRANT_BATCHES)):
            send, context = self._waiting.popleft()
            if context.run(send):
                expires_at_s[send] = now_s + PERMIT_TIMEOUT_S
        if self._waiting and len(expires_at_s) < WINDOW_BATCHES:
            self._schedule_grant()
        elif self._waiting and self._expiry_timer is None:
            self._expiry_timer = loop.call_at(next(iter(expires_at_s.values())), self._on_expiry)

    def _on_expiry(self) -> None:
        self._expiry_timer = None
        self._schedule_grant()
