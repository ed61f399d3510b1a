"""Browser test of ``examples/embedded.py`` under uvicorn, with a page that reloads in the middle of a stream."""

import sys
from pathlib import Path

import pytest

from tests.e2e.chromium import Reports, run_page, serve_pages
from tests.support.server_process import LOOPBACK, ROOT, Process, clean_environment, free_ports, wait_until

pytestmark = pytest.mark.nightly(part="browser")


def test_page_resumes_after_reload(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "--app-dir", str(ROOT / "examples"), "--port", str(port)]
    server = Process([*command, "embedded:app"], clean_environment(), tmp_path, tmp_path / "uvicorn.log")
    reports = Reports()
    try:
        wait_until(lambda: "Uvicorn running" in server.stderr, "uvicorn did not start")
        with serve_pages(reports) as origin:
            page = f"{origin}/resume.html?server=http://{LOOPBACK}:{port}/streams"
            results, count = run_page(page, reports, tmp_path)
        assert [f"{name}: {error}" for name, error in results.items() if error is not None] == []
        assert len(results) == count
        server.terminate()  # After draining, uvicorn re-raises the signal, so its exit code is not checked.
        assert "Application shutdown complete" in server.stderr
    finally:
        if server.running:
            server.kill()
