"""The checks behind ``/readyz`` and the gRPC health service."""

from collections.abc import Mapping
from dataclasses import replace

from durable_streams_cluster.admin.status import ReadinessStatus
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import OPS_CONNECTIONS, Limits, UnauthenticatedLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.driver.status import DriverStatus
from durable_streams_cluster.http_server.server import HttpServer
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.health import Check, HealthApp, failed_checks
from durable_streams_cluster.telemetry.metrics import Metrics

OVERDUE_STORAGE_HINT = "Next step: check the volume and the kernel log; if the disk does not recover, replace the node"


class Readiness:
    """The registry of a process's readiness checks. A draining process is never ready."""

    def __init__(self, checks: Mapping[str, Check]) -> None:
        self.draining = False
        self.checks: dict[str, Check] = {**checks, "draining": self._check_not_draining}

    def is_ready(self) -> bool:
        """Return whether every check passes."""
        return not failed_checks(self.checks)

    def status(self) -> ReadinessStatus:
        """Return the failing checks, for the Admin API."""
        return ReadinessStatus(not_ready=failed_checks(self.checks), draining=self.draining)

    def _check_not_draining(self) -> tuple[bool, str]:
        return not self.draining, "shutting down" if self.draining else "not shutting down"


def build_ops_server(
    address: Address,
    *,
    hosts: frozenset[bytes] | None,
    always_checks_host: bool,
    readiness: Readiness,
    metrics: Metrics,
    limits: Limits,
    certificates: TlsReloader | None,
) -> HttpServer:
    """Build the listener for ``/livez``, ``/readyz`` and ``/metrics``."""
    limits = replace(limits, max_connections=OPS_CONNECTIONS)
    app = HealthApp(readiness.checks, metrics)
    budget = ResponseBudget(limits)
    # No client of this listener authenticates, and one scrape takes milliseconds.
    unauthenticated = UnauthenticatedLimits(connections=OPS_CONNECTIONS, permits_per_s=200, initial_permits=0)
    return HttpServer(
        app,
        address.host,
        address.port,
        limits,
        budget=budget,
        origins=None,
        hosts=hosts,
        always_checks_host=always_checks_host,
        metrics=Metrics(),  # The limits of this listener must not be mistaken for those of clients.
        unauthenticated=unauthenticated,
        name="ops",
        tls=certificates,
    )


def check_promoted(status: DriverStatus, node: NodeId) -> tuple[bool, str]:
    """Pass unless ``node`` is a learner that is waiting for automatic promotion."""
    member = status.membership.member(node)
    if member is not None and member.auto_promote and not member.is_voter:
        return False, "this learner becomes a voter once it has caught up"
    return True, "this node is a voter" if member is not None and member.is_voter else "this node is a learner"


def check_storage(status: DriverStatus) -> tuple[bool, str]:
    """Pass unless a storage operation is overdue (see ``driver.watchdog``)."""
    if status.overdue_operation is None:
        return True, "no operation is overdue"
    return False, f"{status.overdue_operation}. {OVERDUE_STORAGE_HINT}"


def check_disk(status: DriverStatus) -> tuple[bool, str]:
    """Pass unless low disk space makes other nodes a better target for traffic.

    A follower that is low on space still forwards writes, so it fails only when it stops accepting entries and falls
    behind. A sole voter always passes: clients must reach it to read, and to delete what fills the disk.
    """
    space = status.disk.summary
    rejects_writes = status.disk.rejects_writes
    if status.is_leader or status.is_sole_voter:
        if rejects_writes:
            return status.is_sole_voter, f"{space}: appends are rejected"
        if status.is_quorum_low_on_disk:
            return True, f"{space}; too many other voters are low on disk space: appends are rejected"
        return True, space
    if status.disk.pressure is DiskPressure.FULL:
        return False, f"{space}: not accepting entries from the leader, so new data is not readable here"
    return True, f"{space}: too little to be the leader" if rejects_writes else space
