"""SIGKILL under load: every acknowledged write is present exactly once after a restart.

KILL_ROUNDS sets the number of rounds (default 10; use 100 for acceptance). KILL_SEED replays a run's random choices.
"""

import os
import secrets
from pathlib import Path

import pytest

from tests.robustness.crash.rounds import CrashTest
from tests.support.server_process import Server


@pytest.mark.nightly(part="crash")
def test_kill_under_load(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rounds = int(os.environ.get("KILL_ROUNDS", "10"))
    seed = os.environ.get("KILL_SEED") or secrets.token_hex(4)
    with capsys.disabled():
        print(f"\nKILL_ROUNDS={rounds} KILL_SEED={seed}", flush=True)
    server = Server(tmp_path)
    try:
        report = CrashTest(server, seed).run(rounds)
    finally:
        if server.process is not None and server.process.running:
            server.kill()
    with capsys.disabled():
        print(report)
    details = "\n".join(f"- {violation}" for violation in report.violations[:50])
    assert not report.violations, f"KILL_SEED={seed}: {len(report.violations)} violations\n{details}"
    assert report.rounds == rounds
    assert min(report.acknowledged[kind] for kind in ("create", "append", "producer batch")) > 0
    assert report.duplicates > 0
