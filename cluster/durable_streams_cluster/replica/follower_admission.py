"""Follower-side backpressure: reject entries and snapshot chunks that do not fit on the disk.

Filling the disk would crash the node. A follower that rejects entries merely lags: it answers heartbeats, serves the
data that it has, and catches up once space is freed. It still accepts the entries that consensus needs
(``raft.follower``), provided that its memtables can be flushed afterwards.
"""

from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.raft import FULL_DISK_MESSAGE_BYTES, AppendEntries, DiskPressure, RaftCore, data_bytes
from durable_streams_cluster.replica.messages import SnapshotChunk
from durable_streams_cluster.replica.policy import AdmissionPolicy


class FollowerAdmission:
    """Tracker of the bytes accepted from the leader within one step."""

    def __init__(self) -> None:
        self._accepted_bytes = 0
        self._rejected = (Term(0), 0)
        """The term and size of the largest message that did not fit."""

    def begin_step(self, term: Term, policy: AdmissionPolicy) -> DiskPressure:
        """Start a step and return the disk pressure to report.

        The disk counts as full until the rejected message would fit. Otherwise the leader would resend it in vain.
        """
        self._accepted_bytes = 0
        return policy.disk_pressure(self._rejected_bytes(term))

    def step_entries(self, core: RaftCore, sender: NodeId, message: AppendEntries, policy: AdmissionPolicy) -> None:
        """Pass entries to the core, together with the disk pressure that storing them would cause."""
        if message.term >= core.term:
            core.set_disk_pressure(self._admit_entries(message, policy))
        core.step(sender, message)
        core.set_disk_pressure(policy.disk_pressure(max(self._accepted_bytes, self._rejected_bytes(message.term))))

    def admit_chunk(self, chunk: SnapshotChunk, policy: AdmissionPolicy) -> bool:
        """Return whether a snapshot chunk fits, and count it if so."""
        size = sum(len(key) + len(value) for key, value in chunk.pairs)
        if policy.disk_pressure(self._accepted_bytes + size) is DiskPressure.FULL:
            return False
        self._accepted_bytes += size
        return True

    def _admit_entries(self, message: AppendEntries, policy: AdmissionPolicy) -> DiskPressure:
        size = data_bytes(message.entries)
        rejected = self._rejected_bytes(message.term)
        # Small entries that follow a rejected large one cannot be appended without it.
        pressure = policy.disk_pressure(self._accepted_bytes + max(size, rejected))
        if pressure is DiskPressure.FULL and not (
            size <= FULL_DISK_MESSAGE_BYTES and policy.has_emergency_space(self._accepted_bytes + size)
        ):
            self._rejected = (message.term, max(size, rejected))
            return pressure
        self._accepted_bytes += size
        if size >= rejected:
            self._rejected = (message.term, 0)
        return min(pressure, DiskPressure.HIGH)

    def _rejected_bytes(self, term: Term) -> int:
        rejected_term, size = self._rejected
        return size if rejected_term == term else 0
