"""Behavior of each official client when the gateway that holds its connection is killed.

No server can hide this failure. These tests pin the results that docs/guides/failover.md describes.
"""

import re
from pathlib import Path

import httpx
import pytest

from tests.interop.failover import faults
from tests.interop.failover.clients import CLIENTS, WORKAROUNDS
from tests.interop.failover.deployment import Deployment, running_deployment
from tests.interop.failover.workload import Cell, Status, Workload, running_workload
from tests.robustness.chaos.cluster import Node
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import READY_TIMEOUT_S, wait_until

pytestmark = pytest.mark.nightly(part="failover")

INTERRUPTED = 3
"""The message that the leader has received, but not acknowledged, when the gateway is killed."""
TOTAL = 10
COMPLETE = list(range(TOTAL))
WITH_DUPLICATE = sorted([*COMPLETE, INTERRUPTED])

DUPLICATING_WRITERS = ("append", "ai-sdk", "tanstack-ai", "stream-db")
FAILING_WRITERS = ("producer", "yjs", "python")
FAILING_READERS = ("producer", "ai-sdk", "tanstack-ai", "python")
"""The first three read with SSE."""


def build_cells(url: str, leader: Node) -> list[Cell]:
    """Return two cells for each client. In each, only the side that the label names connects to ``url``."""
    clients = (*CLIENTS, *WORKAROUNDS)
    writers = [Cell(client, "writer", url, leader.url) for client in clients]
    readers = [Cell(client, "reader", leader.url, url) for client in clients]
    return writers + readers


def count_pending_proposals(node: Node) -> float:
    url = f"http://{node.host}:{node.ports['ops']}/metrics"
    metrics = httpx.get(url, timeout=READY_TIMEOUT_S, trust_env=False).text
    match = re.search(r"^durable_streams_proposals_pending (\S+)$", metrics, re.MULTILINE)
    assert match is not None
    return float(match[1])


def send_first_messages(workload: Workload) -> None:
    def is_idle(_cell: Cell, status: Status) -> bool:
        return len(status.received) == INTERRUPTED and status.oldest_write_in_flight is None

    workload.allow_messages(INTERRUPTED)
    workload.wait_for_each("deliver the first messages", is_idle)


def kill_before_acknowledgement(deployment: Deployment, workload: Workload, gateway: GatewayServer) -> None:
    """Kill the gateway while the leader holds one write of each cell, and let the writers continue."""
    leader = deployment.leader(0)
    write_count = len(workload.active_cells)
    with faults.paused(deployment.other_members(leader)):
        workload.allow_messages(INTERRUPTED + 1)
        wait_until(lambda: count_pending_proposals(leader) >= write_count, "the writes did not reach the leader")
        gateway.kill()
    workload.allow_messages(TOTAL)


def check_results(workload: Workload) -> dict[str, Status]:
    """Check what both routes have in common, and return the status of each client's writer."""

    def has_ended(cell: Cell, status: Status) -> bool:
        if status.writer_errors:
            return INTERRUPTED in status.received
        return bool(status.reader_errors) or TOTAL - 1 in status.received

    workload.wait_for_each("complete or fail", has_ended)
    statuses = workload.poll()
    writers = {cell.client.name: status for cell, status in statuses.items() if cell.label == "writer"}
    readers = {cell.client.name: status for cell, status in statuses.items() if cell.label == "reader"}

    for name, status in writers.items():
        assert bool(status.writer_errors) == (name in FAILING_WRITERS), (name, status)
        if name in FAILING_WRITERS:
            assert not status.duplicates, (name, status)
        else:
            assert status.received == (WITH_DUPLICATE if name in DUPLICATING_WRITERS else COMPLETE), (name, status)

    for name, status in readers.items():
        assert bool(status.reader_errors) == (name in FAILING_READERS), (name, status)
        assert status.received == (COMPLETE[:INTERRUPTED] if name in FAILING_READERS else COMPLETE), (name, status)

    # The client rejects `response.closed` too. Unless the application handles that, Node.js exits.
    assert {name for name, status in readers.items() if status.unhandled_rejections} == {"producer", "ai-sdk"}
    return writers


def test_gateway_is_killed_and_restarted(tmp_path: Path) -> None:
    with running_deployment(tmp_path) as deployment:
        (gateway,) = deployment.start_gateways(1, deployment.nodes)
        cells = build_cells(gateway.url, deployment.leader(0))
        # These two accept messages while their server is down.
        lossy_cells = [cell for cell in cells if cell.label == "writer" and cell.client.name in ("producer", "yjs")]
        with running_workload(deployment, cells) as workload:
            send_first_messages(workload)
            kill_before_acknowledgement(deployment, workload, gateway)
            workload.wait_for_each("send all messages", lambda _, status: status.sent == TOTAL, lossy_cells)
            gateway.start()
            writers = check_results(workload)
    for name in FAILING_WRITERS:
        assert writers[name].received == COMPLETE[: INTERRUPTED + 1], name


def test_gateway_behind_nginx_is_killed(tmp_path: Path) -> None:
    with running_deployment(tmp_path) as deployment:
        gateway, spare = deployment.start_gateways(2, deployment.nodes)
        url = deployment.start_nginx([gateway, spare])
        spare.stop()  # All requests must go to the gateway that is killed.
        with running_workload(deployment, build_cells(url, deployment.leader(0))) as workload:
            send_first_messages(workload)
            kill_before_acknowledgement(deployment, workload, gateway)
            spare.start()
            check_results(workload)
