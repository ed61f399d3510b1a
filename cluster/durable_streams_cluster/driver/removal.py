"""Behavior of a node that was removed from its cluster, or replaced by another instance with the same name.

No leader contacts a removed node, so the node rejects every request at once and does not wait for writes at shutdown.
The process keeps running and keeps its data until the operator stops it.

Removal is final: a committed removal is never reverted, and an instance ID is never reused (``raft.membership``). The
node learns of its removal by applying the change, or from a peer that has applied it.
"""

import logging

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.driver.admission import Admission, NodeReplica
from durable_streams_cluster.driver.ready_loop import ReadyLoop
from durable_streams_cluster.replica.conf_change import MembershipApplied
from durable_streams_cluster.replica.effects import ReplicaEvent

log = logging.getLogger(__name__)

REMOVED = "this node was removed from its cluster and no longer serves requests; use another node"
"""The error for clients. Nothing was stored."""
_END_OF_TIME_MS = 1 << 63


class Removal:
    """Tracker of whether this node was removed.

    Attributes:
        is_removed: Whether this node knows that it was removed.
        notice: What happened and what the operator should do; empty unless ``is_removed``.
    """

    def __init__(self, *, replica: NodeReplica, ready_loop: ReadyLoop, admission: Admission, data_dir: str) -> None:
        self.is_removed = False
        self.notice = ""
        self._replica = replica
        self._ready_loop = ready_loop
        self._admission = admission
        self._data_dir = data_dir
        self._is_shutting_down = False
        ready_loop.subscribe(self._on_event)

    def raise_if_removed(self) -> None:
        """Raise ``Unavailable`` if this node was removed."""
        if self.is_removed:
            raise Unavailable(REMOVED)

    def check_log(self) -> None:
        """Detect, at startup, a removal that an earlier run applied."""
        self._check(self._replica.core.applied_membership.removed)

    def mark_removed(self, source: str) -> None:
        """Record the removal, as reported by ``source``. Later calls have no effect."""
        if self.is_removed:
            return
        self.is_removed = True
        self.notice = (
            f"removed from the cluster (reported by {source}); its data is kept. Next step: stop this node; to let "
            f"it join again, keep {self._data_dir} and start it with a new --data-dir and --join"
        )
        log.warning(
            "this node was removed from the cluster; stop it, or restart it with a new --data-dir and --join",
            extra={"fields": {"reported_by": source, "data_dir": self._data_dir}},
        )
        self._abandon_requests()

    def begin_shutdown(self) -> None:
        """Stop waiting for outcomes that a removed node will never learn."""
        self._is_shutting_down = True
        if self.is_removed:
            self._abandon_requests()

    def _on_event(self, event: ReplicaEvent) -> None:
        if isinstance(event, MembershipApplied):
            self._check(event.membership.removed)

    def _check(self, removed: tuple[int, ...]) -> None:
        if self._replica.identity.instance_id in removed:
            self.mark_removed("the local log")

    def _abandon_requests(self) -> None:
        """Fail the waiting reads, and the writes that were never sent to a leader.

        Other writes may be in a log, and the leader's response may still arrive. They fail with an unknown outcome when
        they time out or the node shuts down.
        """
        abandoned = self._replica.abandon_requests(
            reads_before_ms=_END_OF_TIME_MS, writes_before_ms=_END_OF_TIME_MS, include_sent=self._is_shutting_down
        )
        self._admission.abandon(abandoned, REMOVED)
        self._admission.backlog.expire(_END_OF_TIME_MS, REMOVED, now_ms=_END_OF_TIME_MS)
        self._ready_loop.schedule_step()
