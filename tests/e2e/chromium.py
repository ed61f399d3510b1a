"""Helpers that load a test page in Chromium and collect the results that it reports."""

import http.server
import json
import os
import queue
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support import npm
from tests.support.server_process import LOOPBACK

Reports = queue.SimpleQueue[dict[str, Any]]

HERE = Path(__file__).parent
TIMEOUT_S = 120.0
CHROMIUM_FLAGS = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
]
CONTENT_TYPES = {".html": "text/html; charset=utf-8", ".mjs": "text/javascript", ".js": "text/javascript"}


def find_chromium() -> str:
    """Return the path of Chromium. Fail if it is missing, because a skip would hide that the tests never run."""
    executable = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    assert executable, "needs Chromium: apt-get install -y --no-install-recommends chromium"
    return executable


@contextmanager
def serve_pages(reports: Reports, mint_token: Callable[[], str] | None = None) -> Iterator[str]:
    """Serve the test pages and npm packages, queue the reports that pages post, and yield the origin.

    ``/token`` responds with the result of ``mint_token``.
    """

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            path = self.path.split("?")[0].lstrip("/")
            if path == "token" and mint_token is not None:
                self._respond(200, mint_token().encode(), "text/plain")
                return
            roots = {"node_modules": npm.packages(), "client": npm.ROOT}
            root = roots.get(path.partition("/")[0], HERE).resolve()
            source = (root / path).resolve()
            if not source.suffix:  # npm packages import their own modules without an extension.
                source = source.with_suffix(".js")
            if source.suffix in CONTENT_TYPES and source.is_relative_to(root) and source.is_file():
                self._respond(200, source.read_bytes(), CONTENT_TYPES[source.suffix])
            else:
                if source.suffix in CONTENT_TYPES:
                    reports.put({"name": path, "error": "the page requested a file that does not exist"})
                self._respond(404, b"", "text/plain")

        def do_POST(self) -> None:
            reports.put(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            self._respond(200, b"", "text/plain")

        def _respond(self, status: int, body: bytes, content_type: str) -> None:
            self.send_response(status)
            self.send_header("content-type", content_type)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with http.server.ThreadingHTTPServer((LOOPBACK, 0), Handler) as server:
        server.daemon_threads = True
        server.handle_error = lambda *_: None  # type: ignore[method-assign]  # A killed browser resets connections.
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield f"http://{LOOPBACK}:{server.server_port}"
        finally:
            server.shutdown()
            thread.join(10)


@contextmanager
def launch_browser(url: str, directory: Path, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    """Open ``url`` in Chromium. The browser runs in its own process group, which is killed on exit."""
    command = [
        find_chromium(),
        *CHROMIUM_FLAGS,
        *flags,
        f"--user-data-dir={directory / 'profile'}",
        "--enable-logging=stderr",
        url,
    ]
    with (directory / "browser.log").open("wb") as log:
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    try:
        yield child
    finally:
        os.killpg(child.pid, signal.SIGKILL)
        child.wait(30)


def run_page(page: str, reports: Reports, directory: Path, *flags: str) -> tuple[dict[str, str | None], int]:
    """Open a page and wait until it reports that it has finished.

    Returns:
        The error (or None) of each check by name, and the number of checks that the page claims to have run.
    """
    results: dict[str, str | None] = {}
    with launch_browser(page, directory, *flags):
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                report = reports.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                log = (directory / "browser.log").read_text(errors="replace")
                raise AssertionError(
                    f"timed out; the page reported only {list(results)}; browser log:\n{log[-4_000:]}"
                ) from None
            if report.get("done"):
                return results, report["count"]
            results[report["name"]] = report["error"]
