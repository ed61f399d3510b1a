"""The node's end of a gateway's control link, which carries its admin, broadcast and subscription calls.

Each control link has its own table of handlers, and that table is the allowlist: the methods that shards call on each
other are registered elsewhere, so no gateway can reach them. The link carries no writes or reads.
"""

from collections.abc import AsyncGenerator, Callable, Sequence

from durable_streams_cluster.api.shards import CallServer
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.common.fairness import FairCapacity
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.routing.calls import CallTable

MAX_REQUEST_BYTES = 2 * MIB
"""Maximum size of a request. It fits a subscription request with its principal, and a batch of broadcast messages."""
MAX_OPEN_BYTES = 32 * MIB
"""Limit on the cost of the unary calls in flight on one link."""
CALL_OVERHEAD_BYTES = 8 * KIB
"""The cost of a call, in addition to the size of its request."""

ControlService = Callable[[CallServer, Principal], object]
"""Registers the methods that a gateway may call on one link. It receives the gateway's own principal."""


class ControlHandlers(CallTable):
    """The ``CallTable`` of one control link."""

    def __init__(self, services: Sequence[ControlService], gateway: Principal, registry: LimitRegistry) -> None:
        super().__init__()
        self._open_bytes = FairCapacity(Limit.CONTROL_LINK_BYTES, MAX_OPEN_BYTES, registry)
        self._on_idle: Callable[[], object] | None = None
        """Set once the link admits no further calls."""
        for register in services:
            register(self, gateway)

    def stop(self, on_idle: Callable[[], object]) -> None:
        """Reject new calls, because the principal may be outdated. Call ``on_idle`` once no unary call is in flight.

        Those calls are left to finish within their timeouts, because an error would leave their outcome unknown.
        """
        self._on_idle = on_idle
        if not self._open_bytes.used:
            on_idle()

    async def handle_call(self, method: str, request: bytes) -> bytes:
        """Admit and execute a call, and return its response."""
        self._admit(request)
        try:
            with self._open_bytes.hold(len(request) + CALL_OVERHEAD_BYTES):
                return await super().handle_call(method, request)
        finally:
            if self._on_idle is not None and not self._open_bytes.used:
                self._on_idle()

    def handle_stream(self, method: str, request: bytes) -> AsyncGenerator[bytes]:
        """Admit and execute a streaming call, and yield its responses."""
        self._admit(request)
        return super().handle_stream(method, request)

    def _admit(self, request: bytes) -> None:
        if self._on_idle is not None:
            raise ShuttingDown("the link to the node is closing; nothing was stored")
        if len(request) > MAX_REQUEST_BYTES:
            raise BadRequest("request", f"is larger than {MAX_REQUEST_BYTES} bytes", TOO_LARGE)
