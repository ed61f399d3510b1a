"""The official suite against a node that moves data to the bucket as early as possible."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.conformance import runner
from tests.e2e.bucket.harness import count_requests, create_eager_node
from tests.support.server_process import Server, running

pytestmark = pytest.mark.nightly(part="bucket")

SETTINGS = runner.SETTINGS | {"pack_after": "1ms"}
"""Cluster time advances in milliseconds, so a smaller ``pack-after`` would make no difference."""


def run_suite(server: Server, report: Callable[[str], None]) -> tuple[int, int]:
    """Require that the suite passes. Return the number of uploads, and that of the downloads for reads."""
    with running(server):
        outcome = runner.run(server.url)
        puts = count_requests(server, "put")
        gets = count_requests(server, "get")
    # The leader downloads each upload once to verify it, and the access check makes one request of each kind.
    uploads = puts - 1
    downloads = gets - puts
    report(f"{outcome} in {outcome.seconds:.0f} s, with {uploads} uploads and {downloads} downloads for reads")
    assert outcome.green, "\n\n".join([str(outcome), *outcome.problems])
    return uploads, downloads


def test_suite_passes_with_smallest_pack_after(tmp_path: Path, bucket: str, report: Callable[[str], None]) -> None:
    uploads, _ = run_suite(Server(tmp_path, bucket=bucket, **SETTINGS), report)
    assert uploads > 0


def test_suite_passes_when_every_append_is_offloaded(
    tmp_path: Path, bucket: str, report: Callable[[str], None]
) -> None:
    # The first round may already be running, the second collects the blocks, and the third uploads them.
    node = create_eager_node(tmp_path, "n1", interval_s=0.004, awaited_rounds=3, bucket=bucket, **SETTINGS)
    uploads, downloads = run_suite(node, report)
    assert uploads >= 100
    assert downloads >= 75
