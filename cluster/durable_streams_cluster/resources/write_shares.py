"""The share of each principal in the writes that are in flight to one shard."""

from collections.abc import Callable

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.validation import validate_write_command
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import ORDINARY_WRITE_BYTES, URGENT_HEADROOM, Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.streams.commands import Append, WriteCommand, estimate_size
from durable_streams_proto.slots import REVOCATION_STREAM


class WriteShares:
    """A filter in front of admission control, which keeps one principal from using up its limits."""

    def __init__(self, limits: Limits, registry: LimitRegistry, submit: Callable[[WriteCommand], WriteFuture]) -> None:
        # With this minimum cost, a share of the bytes is also a share of the number of writes.
        self._min_cost = limits.max_inflight_bytes // limits.max_pending_proposals
        self._submit = submit
        self._bytes = FairCapacity(
            Limit.WRITE_BYTES, limits.max_inflight_bytes, registry, min_allowance=ORDINARY_WRITE_BYTES
        )
        max_heartbeats = (URGENT_HEADROOM - 1) * limits.max_pending_proposals
        self._heartbeats = FairCapacity(Limit.HEARTBEATS, max_heartbeats, registry)

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Submit a write, and charge it to the current principal until it has a result. Raises Overloaded."""
        principal = current_principal.get()
        if principal is None:
            return self._submit(command)
        return self._submit_charged(command, principal)

    def _submit_charged(self, command: WriteCommand, principal: str) -> WriteFuture:
        # In ``submit``, the closure below would make every write allocate cells, even without a principal.
        is_heartbeat = type(command) is not Append and validate_write_command(command).is_urgent(command)
        if is_heartbeat or command.path == REVOCATION_STREAM:  # A backend's share may be full of its users' writes.
            capacity = self._heartbeats
            cost = 1
        else:
            capacity = self._bytes
            cost = max(estimate_size(command), self._min_cost)
        capacity.reserve(principal, cost)
        try:
            future = self._submit(command)
        except BaseException:
            capacity.release(principal, cost)
            raise
        future.add_done_callback(lambda _: capacity.release(principal, cost))
        return future
