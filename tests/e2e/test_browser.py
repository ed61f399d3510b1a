"""CORS tests that run the npm client in a real browser, on a different origin from the server's."""

from pathlib import Path

import httpx
import pytest

from tests.e2e.chromium import TIMEOUT_S, Reports, find_chromium, launch_browser, run_page, serve_pages
from tests.support.server_process import running_server

pytestmark = [pytest.mark.integration, pytest.mark.serial]

EXPECTED_CHECKS = 23
# Exposed headers that appear only on routes or in states that the browser test does not cover.
OTHER_EXPOSED_HEADERS = {"retry-after", "upstream-content-type", "upstream-status"}


def test_npm_client_works_cross_origin(tmp_path: Path) -> None:
    reports = Reports()
    with (
        running_server("--long-poll-timeout", "500ms", folder=tmp_path / "server") as server,
        serve_pages(reports) as origin,
    ):
        results, count = run_page(f"{origin}/browser.html?server={server.url}", reports, tmp_path)
    failures = "\n".join(f"{name}: {error}" for name, error in results.items() if error is not None)
    print(f"{len(results)} checks in {find_chromium()}")
    assert not failures, failures
    assert len(results) == count == EXPECTED_CHECKS


def test_exposes_retry_and_upstream_headers(tmp_path: Path) -> None:
    with running_server(folder=tmp_path) as server:
        response = httpx.get(server.stream("none"), headers={"origin": "http://page.example"})
    exposed = {name.strip().lower() for name in response.headers.get("access-control-expose-headers", "").split(",")}
    assert exposed >= OTHER_EXPOSED_HEADERS


@pytest.mark.nightly(part="browser")
@pytest.mark.parametrize("origins", ["{page}", "https://other.example", "*"])
def test_only_listed_origin_may_send_credentials(origins: str, tmp_path: Path) -> None:
    reports = Reports()
    with (
        serve_pages(reports) as origin,
        running_server(folder=tmp_path / "server", cors_origins=origins.format(page=origin)) as server,
        httpx.Client(headers={"content-type": "text/plain"}, trust_env=False) as client,
    ):
        client.put(server.stream("s-text")).raise_for_status()
        with launch_browser(f"{origin}/credentials.html?url={server.stream('s')}", tmp_path):
            results = reports.get(timeout=TIMEOUT_S)
        assert client.get(server.stream("s-text")).text == ("" if origins == "https://other.example" else "x")
    allowed = {"create": 201, "append": True, "read": "private, no-cache", "listen": "[1]"}
    assert results == (allowed if origins == "{page}" else dict.fromkeys(allowed, "blocked"))
