"""Resource exhaustion: 500 stalled readers, 1,000 incomplete requests and 20 MB request heads at the same time.

The test checks memory use, and that every request of a well-behaved client succeeds. ``python -m benchmarks.abuse``
measures the latency of such clients.
"""

import argparse
import asyncio
from pathlib import Path

import pytest

from benchmarks.abuse import scenarios
from benchmarks.abuse.__main__ import create_streams, run_attack
from tests.support.server_process import Server, running

pytestmark = pytest.mark.nightly(part="security")

READERS = 500
MAX_GROWTH_MB = 64
"""Maximum growth of resident memory, in megabytes. Kernel TCP buffers may use twice as much."""


def test_attack_uses_bounded_memory_and_spares_other_clients(tmp_path: Path) -> None:
    options = argparse.Namespace(quiet=1.0, seconds=5.0, ceiling=1000.0)
    attack = scenarios.all_scenarios(READERS, generation="0" * 16)["acceptance"]
    with running(Server(tmp_path)) as server:
        asyncio.run(create_streams(server.ports["http"], scenarios.HOT, scenarios.CONTROL))
        row = run_attack(server, "acceptance", attack, options)
    assert row.attackers["hot"]["opened"] >= READERS
    assert row.rejections["431"] > 0
    assert row.growth_mb < MAX_GROWTH_MB
    assert row.kernel_mb < 2 * MAX_GROWTH_MB, "kernel buffers of 500 readers are too large"
    assert row.attack["failed"] == {}
    assert row.attack["append"]["count"] > 0
    assert row.attack["delivery"]["count"] > 0
