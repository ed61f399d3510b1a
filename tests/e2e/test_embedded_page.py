"""Browser test of ``examples/embedded.py`` under uvicorn, with a page that reloads in the middle of a stream."""

import sys
from pathlib import Path

import pytest

from tests.e2e.chromium import Reports, pages, play
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, free_ports, until

pytestmark = pytest.mark.nightly(part="browser")


def test_a_page_that_is_reloaded_goes_on(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "--app-dir", str(ROOT / "examples"), "--port", str(port)]
    server = Process([*command, "embedded:app"], clean_environment(), tmp_path, tmp_path / "uvicorn.log")
    reports = Reports()
    try:
        until(lambda: "Uvicorn running" in server.errors, "uvicorn did not start")
        with pages(reports) as origin:
            page = f"{origin}/resume.html?server=http://{LOOPBACK}:{port}/streams"
            seen, count = play(page, reports, tmp_path)
        assert [f"{name}: {error}" for name, error in seen.items() if error is not None] == []
        assert len(seen) == count
        server.terminate()  # After draining, uvicorn re-raises the signal, so its exit code is not checked.
        assert "Application shutdown complete" in server.errors
    finally:
        if server.running:
            server.kill()
