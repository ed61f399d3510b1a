"""CORS tests that run the npm client in a real browser, on a different origin from the server's."""

from pathlib import Path

import httpx
import pytest

from tests.e2e.chromium import Reports, chromium, pages, play
from tests.support.server_process import running_server

pytestmark = [pytest.mark.integration, pytest.mark.serial]

CHECKS = 23
# Exposed headers that appear only on routes or in states that the browser test does not cover.
ALSO_EXPOSED = {"retry-after", "upstream-content-type", "upstream-status"}


def test_client_in_a_browser(tmp_path: Path) -> None:
    reports = Reports()
    with running_server("--long-poll-timeout", "500ms", folder=tmp_path / "server") as server, pages(reports) as origin:
        seen, count = play(f"{origin}/browser.html?server={server.url}", reports, tmp_path)
    failures = "\n".join(f"{name}: {error}" for name, error in seen.items() if error is not None)
    print(f"{len(seen)} checks in {chromium()}")
    assert not failures, failures
    assert len(seen) == count == CHECKS


def test_exposed_beyond_what_a_page_meets_here(tmp_path: Path) -> None:
    with running_server(folder=tmp_path) as server:
        answer = httpx.get(server.stream("none"), headers={"origin": "http://page.example"})
    exposed = {name.strip().lower() for name in answer.headers.get("access-control-expose-headers", "").split(",")}
    assert exposed >= ALSO_EXPOSED
