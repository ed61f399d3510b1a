"""Decisions that the replica delegates to its caller, who supplies them with every step."""

from collections.abc import Callable
from typing import Protocol

from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.replica.messages import RejectReason
from durable_streams_cluster.streams.commands import Command

type Prepare = Callable[[Command, int], tuple[Command, ...]]
"""Takes a command and the cluster time (ms). Returns the commands to log: any expiry that is due, then the command."""


class AdmissionPolicy(Protocol):
    """Limits on the writes that this node accepts from its peers."""

    def admit_forwarded(self, command: Command, size: int) -> Command | RejectReason:
        """Return the command that the leader logs for a follower's command, or why the leader rejects it."""

    def disk_pressure(self, incoming_bytes: int) -> DiskPressure:
        """Return the disk pressure after storing this many more bytes of log entries."""

    def has_emergency_space(self, incoming_bytes: int) -> bool:
        """Return whether a full disk can still store this many bytes of entries that consensus needs."""
