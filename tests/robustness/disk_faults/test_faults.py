"""One injection of each disk fault kind. ``python -m tests.robustness.disk_faults`` runs any number.

FAULTS_SEED replays a run's random choices. The two full-disk kinds mount a tmpfs, which requires root.
"""

import os
import secrets
from pathlib import Path

import pytest

from tests.robustness.disk_faults.kinds import KINDS

pytestmark = pytest.mark.nightly(part="disk-faults")

SEED = os.environ.get("FAULTS_SEED") or secrets.token_hex(4)


@pytest.mark.parametrize("kind", KINDS)
def test_node_handles_disk_fault(kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    outcome = KINDS[kind](tmp_path, SEED)
    with capsys.disabled():
        print(f"\nFAULTS_SEED={SEED} {kind}: {outcome}", flush=True)
    assert outcome
