"""Intrusion attempts and connection floods against a node with authentication enabled."""

import asyncio
from pathlib import Path

import pytest

from tests.robustness.security import floods
from tests.robustness.security.__main__ import DOC_PATH, run_attacks
from tests.robustness.security.target import Target
from tests.support.server_process import wait_until

pytestmark = pytest.mark.nightly(part="security")

MAX_GROWTH_MB = 96
"""Maximum growth of resident memory over all attacks, in megabytes."""


def test_attacks_get_documented_responses(tmp_path: Path) -> None:
    with Target(tmp_path).running() as target:
        baseline_mb = target.server.resident_mb()
        responses = run_attacks(target)
        assert responses in DOC_PATH.read_text(), responses
        assert target.server.resident_mb() - baseline_mb < MAX_GROWTH_MB


def test_survives_connection_floods(tmp_path: Path) -> None:
    with Target(tmp_path).running() as target:
        baseline_mb = target.server.resident_mb()
        asyncio.run(floods.abandon_handshakes(target, 100_000))
        assert not target.find_violations()
        assert asyncio.run(floods.open_idle_connections(target, 10_000)) > 9_000
        # The node releases memory after the last connection of a flood closes, which it may not have noticed yet.
        wait_until(
            lambda: target.server.resident_mb() - baseline_mb < 2 * MAX_GROWTH_MB,
            "memory was not released after the flood",
        )
        assert not target.find_violations()
