"""The interface through which services and features use the Raft group."""

import asyncio

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.common.errors import ShuttingDown, StorageError, Unavailable
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import MAX_COMMAND_BYTES
from durable_streams_cluster.driver.admission import Admission, NodeReplica
from durable_streams_cluster.driver.ready_loop import ReadyLoop
from durable_streams_cluster.driver.removal import Removal
from durable_streams_cluster.driver.wall_clock import NodeClock
from durable_streams_cluster.driver.write_tracing import WriteTracer
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.replica.read_barrier import ReadBarrier
from durable_streams_cluster.streams.commands import AssignSlots, Command, estimate_size
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.slots import DIRECTORY_STREAM

COMMAND_OVERHEAD_BYTES = 512
"""Estimated fixed memory overhead of a proposed command, in bytes, excluding any stream data that it carries."""
ISOLATION_TICKS = 300
"""After this many ticks without a leader, a node assumes that it is partitioned and that other nodes can serve."""
_FAILED = "this node has failed and is stopping"
_AWAITING_SLOTS = "this shard does not serve yet; the /readyz of its nodes gives the reason"


class GroupHandle:
    """Proposals, linearizable reads and leadership state of the Raft group.

    Attributes:
        view: The committed state on this node. It can be stale unless the caller has awaited ``read_barrier``.
        notifier: Reports which streams changed in ``view``.
        prefetcher: Loads data before ``view`` reads it.
        supervisor: Handles the errors of background work.
        metrics: The metrics of this node.
        is_awaiting_slots: Whether the group is a shard that may not serve yet. It then refuses reads and every command
            except ``AssignSlots``, because a group without an assignment would act as the owner of all slots. Only the
            directory stays usable, because the shards must register before any of them serves.
    """

    def __init__(
        self,
        *,
        replica: NodeReplica,
        ready_loop: ReadyLoop,
        admission: Admission,
        removal: Removal,
        clock: NodeClock,
        tracer: WriteTracer | None,
        supervisor: Supervisor,
        metrics: Metrics,
    ) -> None:
        self.view = replica.store.committed
        self.notifier = ready_loop.notifier
        self.prefetcher = ready_loop.prefetcher
        self.supervisor = supervisor
        self.metrics = metrics
        self.is_awaiting_slots = False
        self._replica = replica
        self._ready_loop = ready_loop
        self._admission = admission
        self._removal = removal
        self._clock = clock
        self._tracer = tracer

    def propose(self, command: Command, size: int = COMMAND_OVERHEAD_BYTES) -> WriteFuture:
        """Propose a command and return the future of its replicated outcome.

        Nothing was proposed if this method raises.

        Args:
            command: The command to replicate.
            size: Bytes it holds in memory, counted against ``Limits.max_inflight_bytes``. The default suits a
                command that carries no stream data.

        Raises:
            BadRequest: The command is too large for the log and the transport.
            Overloaded: Too much is in flight.
            StorageFull: The disk is almost full and the command would consume space.
            ShuttingDown: The node is draining.
            Unavailable: The node has failed, was removed from the cluster, or awaits its slots.
        """
        ready_loop = self._ready_loop
        if ready_loop.failure is not None or ready_loop.is_draining or self._removal.is_removed:
            self._check_available()  # Raises unless the node is only draining.
            raise ShuttingDown("this node is shutting down")
        if self.is_awaiting_slots and type(command) is not AssignSlots and command.path != DIRECTORY_STREAM:
            raise Unavailable(_AWAITING_SLOTS)
        encoded_bytes = estimate_size(command)
        if encoded_bytes > MAX_COMMAND_BYTES:
            rule = f"needs a log entry of {encoded_bytes} bytes, but the limit is {MAX_COMMAND_BYTES} bytes"
            raise BadRequest("body", rule, TOO_LARGE)
        try:
            command = self._admission.admit(command, size)
        except StorageError as error:
            raise self.fail(error) from error
        future = WriteFuture()
        sampler = self.metrics.commit_sampler
        if sampler.skip:
            sampler.skip -= 1
        else:
            future.add_done_callback(sampler.start())
        self._admission.propose(command, (future, size), encoded_bytes, self._clock.monotonic_ms())
        if self._tracer is not None:
            self._tracer.trace(command, future)
        ready_loop.schedule_proposals()
        return future

    async def read_barrier(self, path: str | None = None, *, renews: bool = False, ignores_slots: bool = False) -> None:
        """Wait until ``view`` includes every write that was acknowledged before this call (Raft read index).

        Args:
            path: The stream to be read, if it has a TTL or an expiry time. The leader first expires it if it is due.
            renews: Whether the read also restarts that stream's sliding TTL.
            ignores_slots: Whether to wait even while ``is_awaiting_slots``.

        Raises:
            Unavailable: No leader responded, or this node has failed or was removed.
        """
        self._check_available()
        if self.is_awaiting_slots and not ignores_slots:
            raise Unavailable(_AWAITING_SLOTS)
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._replica.read(ReadBarrier(future, self._clock.monotonic_ms(), path, renews))
        self._ready_loop.schedule_reads()
        await future

    def reserve(self, command: Command, size: int) -> None:
        """Count a command that is queued for a later ``propose`` against the admission limits.

        The caller must call ``release`` before it proposes or drops the command. Raises as ``Admission.admit`` does.
        """
        self._admission.admit(command, size)

    def release(self, size: int) -> None:
        """Undo one ``reserve`` of ``size`` bytes."""
        self._admission.release(size)
        if self._ready_loop.is_draining:  # Only a step notices that the last write has ended.
            self._ready_loop.schedule_step()

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, as far as it knows."""
        return self._replica.is_leader

    @property
    def is_active_leader(self) -> bool:
        """Whether this node is the leader, may serve, and has applied everything committed in earlier terms."""
        return self._replica.is_active_leader and not self.is_awaiting_slots

    @property
    def is_writable_leader(self) -> bool:
        """Whether this node is the active leader of a shard that is not read-only, and so may do background work."""
        return self.is_active_leader and not self.view.applied.group.is_read_only

    @property
    def is_sole_voter(self) -> bool:
        """Whether this node is the only voter, so that reads need no quorum check."""
        return self._replica.is_sole_voter

    @property
    def is_isolated(self) -> bool:
        """Whether clients should go elsewhere: this node was removed, has long had no leader, or cannot follow one."""
        return self._replica.leaderless_ticks >= ISOLATION_TICKS or self._removal.is_removed or self.is_stuck_follower

    @property
    def is_stuck_follower(self) -> bool:
        """Whether a storage operation is overdue on this follower. A leader in that state has no better successor."""
        return self._ready_loop.watchdog.overdue is not None and not self._replica.is_leader

    @property
    def term(self) -> Term:
        """The current Raft term."""
        return self._replica.core.term

    @property
    def leader(self) -> NodeId | None:
        """The leader of the current term, if known."""
        return self._replica.core.leader

    @property
    def last_index(self) -> Index:
        """The index of the last entry in this node's log, which may be neither durable nor committed."""
        return self._replica.core.log.last

    @property
    def can_append(self) -> bool:
        """Whether this node is the leader, and neither a write stall nor a leadership transfer holds up its writes."""
        return self._replica.core.may_propose and not self._admission.is_stalled

    @property
    def disk_pressure(self) -> DiskPressure:
        """The disk pressure of this node, but at least ``HIGH`` if too few voters have space for appends."""
        pressure = self._admission.disk_pressure(0)
        return max(pressure, DiskPressure.HIGH) if self._replica.core.is_quorum_low_on_disk else pressure

    @property
    def leader_since_ms(self) -> int:
        """The cluster time at which this node last became the leader."""
        return self._replica.proposer.leader_since_ms

    def cluster_time_ms(self) -> int:
        """Return the current cluster time, on which TTLs, leases and retention are based."""
        return self._replica.time.at(self._clock.now())

    def wall_ms(self) -> int:
        """Return Unix time in milliseconds, excluding recent forward jumps (see ``WallClock``)."""
        return self._clock.now().wall_ms

    def has_clock_skew(self) -> bool:
        """Return whether the other voters' wall clocks contradict this node's."""
        return self._replica.is_wall_clock_untrusted(self._clock.now())

    @property
    def has_failed(self) -> bool:
        """Whether the node has hit a fatal error and is stopping."""
        return self._ready_loop.failure is not None

    def fail(self, error: BaseException) -> Unavailable:
        """Stop the node because of a fatal error, and return the error for the client.

        A storage error is fatal even during a read.
        """
        self._ready_loop.fail(error)
        return Unavailable(_FAILED)

    def _check_available(self) -> None:
        if self._ready_loop.failure is not None:
            raise Unavailable(_FAILED)
        self._removal.raise_if_removed()
