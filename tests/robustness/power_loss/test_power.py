"""Power loss under load: the node restarts, and holds every acknowledged write exactly once.

POWER_SEED replays the random choices of a run. ``python -m tests.robustness.power_loss`` runs any number of rounds.
"""

import os
import secrets
from pathlib import Path

import pytest

from tests.robustness.power_loss.runner import run_power_loss


@pytest.mark.parametrize(
    "rounds",
    [
        pytest.param(3, marks=[pytest.mark.integration, pytest.mark.serial]),
        pytest.param(10, marks=pytest.mark.nightly(part="crash")),
    ],
)
def test_power_cuts_under_load(rounds: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    seed = os.environ.get("POWER_SEED") or secrets.token_hex(4)
    with capsys.disabled():
        print(f"\nPOWER_SEED={seed}, {rounds} rounds", flush=True)
        stats = run_power_loss(rounds, seed, tmp_path)
        print(stats)
    details = "\n".join(f"- {violation}" for violation in stats.violations[:50])
    assert not stats.violations, f"POWER_SEED={seed}: {len(stats.violations)} violations\n{details}"
    assert stats.rounds == rounds
    assert stats.cuts > 0
    assert stats.loss.unsynced_bytes > 0
