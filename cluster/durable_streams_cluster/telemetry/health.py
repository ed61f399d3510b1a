"""The ops listener: ``/livez``, ``/readyz`` and ``/metrics``, as a small ASGI application.

``/livez`` succeeds as long as the event loop is responsive; otherwise an orchestrator restarts the process. ``/readyz``
returns 503 while any readiness check fails, which diverts traffic without causing a restart. ``?verbose`` lists every
check with details meant for operators, so do not expose this listener publicly.
"""

from collections.abc import Callable, Iterator, Mapping
from urllib.parse import parse_qs

from durable_streams_cluster.common.asgi import Receive, Scope, Send
from durable_streams_cluster.telemetry.metrics import CONTENT_TYPE, Metric, Metrics, gauge

Check = Callable[[], tuple[bool, str]]
"""A health check that returns whether it passed and a short detail. It runs on every probe and must not block."""


_TEXT = "text/plain; charset=utf-8"
_SECURITY_HEADERS = [
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
    (b"content-security-policy", b"default-src 'none'; frame-ancestors 'none'"),
    (b"cross-origin-resource-policy", b"same-origin"),
]


class HealthApp:
    """ASGI application for probes and scrapes. ``ready`` holds the readiness checks, by name."""

    def __init__(self, ready: Mapping[str, Check], metrics: Metrics) -> None:
        self._checks: dict[str, Mapping[str, Check]] = {"/readyz": ready, "/livez": {}}
        self._metrics = metrics
        metrics.register(self._collect_metrics)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one ASGI request."""
        if scope["type"] != "http":
            raise NotImplementedError(scope["type"])
        status, content_type, body = self._route(scope["method"], scope["path"], scope["query_string"])
        headers = [
            (b"content-type", content_type.encode("ascii")),
            (b"content-length", str(len(body)).encode("ascii")),
            *_SECURITY_HEADERS,
        ]
        if status == 405:
            headers.append((b"allow", b"GET, HEAD"))
        if scope["method"] == "HEAD":
            body = b""
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    def _collect_metrics(self) -> Iterator[Metric]:
        passing = {name: ok for name, ok, _ in _run_checks(self._checks["/readyz"])}
        yield gauge("ready", "1 while this /readyz check passes.", passing, "check")

    def _route(self, method: str, path: str, query: bytes) -> tuple[int, str, bytes]:
        if path not in self._checks and path != "/metrics":
            return 404, _TEXT, b"not found; try /livez, /readyz or /metrics. Streams are served on the --http address\n"
        if method not in ("GET", "HEAD"):
            return 405, _TEXT, b"method not allowed\n"
        if path == "/metrics":
            return 200, CONTENT_TYPE, self._metrics.render()
        verbose = "verbose" in parse_qs(query.decode("latin-1"), keep_blank_values=True)
        return _report(self._checks[path], verbose)


def verbose_report(checks: Mapping[str, Check]) -> str:
    """Run the checks and return the text of ``/readyz?verbose``."""
    return _report(checks, verbose=True)[2].decode()


def failed_checks(checks: Mapping[str, Check]) -> list[str]:
    """Run the checks and return ``name: detail`` for each one that fails."""
    return [f"{name}: {detail}" for name, ok, detail in _run_checks(checks) if not ok]


def _report(checks: Mapping[str, Check], verbose: bool) -> tuple[int, str, bytes]:
    results = _run_checks(checks)
    healthy = all(ok for _, ok, _ in results)
    lines = [f"[{'+' if ok else '-'}]{name}: {detail}" for name, ok, detail in results if verbose or not ok]
    text = "\n".join([*lines, "ok" if healthy else "not ok"]) + "\n"
    return (200 if healthy else 503), _TEXT, text.encode("utf-8", "backslashreplace")


def _run_checks(checks: Mapping[str, Check]) -> list[tuple[str, bool, str]]:
    """Run every check, even after a failure, so that the operator sees all results."""
    return [(name, *_run_check(check)) for name, check in checks.items()]


def _run_check(check: Check) -> tuple[bool, str]:
    try:
        return check()
    except Exception as error:  # A check that raises counts as failed; the probe itself must still respond.
        return False, f"{type(error).__name__}: {error}"
