"""Browser test of a standalone gateway behind the documented nginx configuration, with many live reads over HTTP/2."""

import contextlib
from pathlib import Path

import pytest

from tests.e2e.chromium import Reports, run_page, serve_pages
from tests.support.gateway_process import GatewayServer
from tests.support.nginx import running_nginx
from tests.support.server_process import LOOPBACK, running, running_server

pytestmark = pytest.mark.nightly(part="browser")


def test_page_holds_twenty_live_reads_over_http2(tmp_path: Path) -> None:
    reports = Reports()
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(running_server("--in-memory", folder=tmp_path / "node"))
        gateway = GatewayServer(tmp_path / "gateway", [f"{LOOPBACK}:{node.ports['grpc']}"])
        stack.enter_context(running(gateway))
        url = stack.enter_context(running_nginx(tmp_path / "nginx", [gateway.ports["http"]]))
        origin = stack.enter_context(serve_pages(reports))
        results, count = run_page(
            f"{origin}/ingress.html?server={url}", reports, tmp_path, "--ignore-certificate-errors"
        )
    assert [f"{name}: {error}" for name, error in results.items() if error is not None] == []
    assert len(results) == count
    assert set((tmp_path / "nginx" / "access.log").read_text().split()) == {"HTTP/2.0"}
