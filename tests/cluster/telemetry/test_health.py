"""The ops listener: probes, metrics and invalid requests."""

import asyncio
from typing import Any

import pytest

from durable_streams_cluster.telemetry.health import Check, HealthApp
from durable_streams_cluster.telemetry.metrics import Metrics


def request(app: HealthApp, path: str, method: str = "GET") -> tuple[int, dict[str, str], str]:
    sent: list[Any] = []

    async def send(message: Any) -> None:
        sent.append(message)

    async def receive() -> Any:
        return {"type": "http.request", "body": b"", "more_body": False}

    path, _, query = path.partition("?")
    asyncio.run(app({"type": "http", "method": method, "path": path, "query_string": query.encode()}, receive, send))
    start, body = sent
    headers = {name.decode(): value.decode() for name, value in start["headers"]}
    return start["status"], headers, body["body"].decode()


def app(**ready: Check) -> HealthApp:
    return HealthApp(ready, Metrics())


def passing_check() -> tuple[bool, str]:
    return True, "leader n1, term 3"


def failing_check() -> tuple[bool, str]:
    return False, "no leader for 4 s"


def raising_check() -> tuple[bool, str]:
    raise RuntimeError("oops")


def test_ready_when_all_checks_pass() -> None:
    assert request(app(raft=passing_check), "/readyz")[::2] == (200, "ok\n")
    assert request(app(raft=passing_check), "/readyz?verbose")[::2] == (200, "[+]raft: leader n1, term 3\nok\n")
    assert request(app(), "/readyz")[0] == 200


def test_not_ready_lists_failed_checks() -> None:
    status, headers, body = request(app(raft=failing_check, disk=passing_check), "/readyz")
    assert (status, body) == (503, "[-]raft: no leader for 4 s\nnot ok\n")
    assert headers["cache-control"] == "no-store"
    assert request(app(raft=failing_check, disk=passing_check), "/readyz?verbose=1")[2] == (
        "[-]raft: no leader for 4 s\n[+]disk: leader n1, term 3\nnot ok\n"
    )


def test_raising_check_counts_as_failed() -> None:
    assert request(app(raft=raising_check, disk=failing_check), "/readyz")[::2] == (
        503,
        "[-]raft: RuntimeError: oops\n[-]disk: no leader for 4 s\nnot ok\n",
    )


def test_liveness_is_independent_of_readiness() -> None:
    assert request(app(raft=failing_check), "/livez")[::2] == (200, "ok\n")


def test_checks_run_on_every_probe() -> None:
    results = iter([passing_check(), failing_check()])
    probed = app(raft=lambda: next(results))
    assert [request(probed, "/readyz")[0] for _ in range(2)] == [200, 503]


def test_serves_metrics() -> None:
    status, headers, body = request(app(), "/metrics")
    assert status == 200
    assert headers["content-type"].startswith("text/plain; version=0.0.4")
    assert "durable_streams_appends_total 0.0\n" in body
    assert int(headers["content-length"]) == len(body.encode())


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/", 404),
        ("GET", "/readyz/", 404),
        ("POST", "/readyz", 405),
        ("DELETE", "/metrics", 405),
        ("HEAD", "/livez", 200),
    ],
)
def test_other_methods_and_paths(method: str, path: str, status: int) -> None:
    actual_status, headers, body = request(app(), path, method)
    assert actual_status == status
    assert headers["x-content-type-options"] == "nosniff"
    assert "default-src 'none'" in headers["content-security-policy"]
    assert ("allow" in headers) == (status == 405)
    if method == "HEAD":
        assert body == ""
        assert headers["content-length"] == "3"
