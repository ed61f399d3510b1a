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
def test_a_fault_is_answered_as_promised(kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    answer = KINDS[kind](tmp_path, SEED)
    with capsys.disabled():
        print(f"\nFAULTS_SEED={SEED} {kind}: {answer}", flush=True)
    assert answer
