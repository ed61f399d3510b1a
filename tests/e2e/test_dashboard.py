"""Tests of the dashboard and alerts against a real Prometheus that scrapes three nodes and a gateway.

By default, the load runs until every panel has data. ``SOAK_MINUTES=60`` keeps it running for another hour.
"""

import contextlib
import itertools
import json
import os
import re
import subprocess
import threading
import time
import urllib.parse
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from durable_streams_client.postgres import metrics as postgres
from durable_streams_client.sync import Client
from tests.helm.rendering import CHART
from tests.support.cluster_process import LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, free_ports, running, wait_until
from tests.support.urls import open_url

pytestmark = pytest.mark.nightly(part="monitoring")

DASHBOARD = json.loads((CHART / "files" / "dashboard.json").read_text())
# A row contains its panels only if it is collapsed.
PANELS = [panel for entry in DASHBOARD["panels"] for panel in entry.get("panels", [entry])]
QUERIES = [(panel["title"], target["expr"]) for panel in PANELS for target in panel["targets"]]
RULES = (CHART / "files" / "alerts.yaml").read_text()
# Metrics that a healthy cluster without TLS does not export.
OPTIONAL_METRICS = {"durable_streams_peer_rejected_total", "durable_streams_certificate_expiry_timestamp_seconds"}
# No connector runs here, so its queries are only checked for their syntax and their metric names.
POSTGRES_METRICS = {postgres.PREFIX + metric.name for metric in postgres.METRICS}
ROUTING_METRICS = {
    f"durable_streams_{name}" for name in ("shard_reachable", "routed_requests_total", "routed_writes_pending")
}
PROXY_SETTINGS: dict[str, Any] = {"proxy_secret": "s" * 32, "proxy_allow": f"http://{LOOPBACK}:*"}
SOAK_S = 60 * float(os.environ.get("SOAK_MINUTES", "0"))
SESSIONS = 8
VARIABLES = {"$namespace": ".*", "$job": ".*", "$shard": ".*", "$__rate_interval": "10s"}


class Prometheus:
    """A minimal client for the Prometheus HTTP API."""

    def __init__(self, url: str) -> None:
        self._url = url

    def _get(self, path: str, **parameters: str) -> Any:
        query = urllib.parse.urlencode(parameters)
        with open_url(f"{self._url}/api/v1/{path}?{query}", timeout=20) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> list[Any]:
        result: list[Any] = self._get("query", query=expression)["result"]
        return result

    def alerts(self) -> list[str]:
        """Return the names of the pending and firing alerts."""
        return [alert["labels"]["alertname"] for alert in self._get("alerts")["alerts"]]


@contextlib.contextmanager
def running_prometheus(directory: Path, targets: list[str]) -> Iterator[Prometheus]:
    """Run a Prometheus server that scrapes the given ops addresses every second."""
    (port,) = free_ports(1)
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(CHART / "files" / "alerts.yaml")],
        "scrape_configs": [{"job_name": "streams", "static_configs": [{"targets": targets}]}],
    }
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = ["prometheus", f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/tsdb"]
    with (directory / "prometheus.log").open("wb") as log:
        child = subprocess.Popen(
            [*command, f"--web.listen-address={LOOPBACK}:{port}"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        yield Prometheus(f"http://{LOOPBACK}:{port}")
    finally:
        child.terminate()
        child.wait(20)


@contextlib.contextmanager
def under_load(cluster: LocalCluster, gateway: GatewayServer) -> Iterator[None]:
    """Run eight concurrent sessions. Each makes 200 small gRPC appends, with periodic reads and a live reader."""
    stopped = threading.Event()

    def write(name: str) -> None:
        with Client(",".join(cluster.targets)) as client:
            stream = client.stream(name)
            stream.create(content_type="text/plain", ttl_s=600)
            for count in range(200):
                stream.append(b"x" * 100)
                if not count % 20:
                    with open_url(gateway.stream(name), timeout=20) as response:
                        response.read()
                if stopped.wait(0.05):
                    break
            stream.close()

    def follow(name: str) -> None:
        wait_until(lambda: _exists(gateway.stream(name)), "the stream was not created")
        with open_url(f"{gateway.stream(name)}?offset=-1&live=sse", timeout=90) as response:
            while response.readline():
                pass

    def run_session(number: int) -> None:
        for count in itertools.count():
            if stopped.is_set():
                break
            with ThreadPoolExecutor(2) as pair:
                for future in [pair.submit(worker, f"talk-{number}-{count}") for worker in (write, follow)]:
                    future.result()

    with ThreadPoolExecutor(SESSIONS) as executor:
        futures = [executor.submit(run_session, number) for number in range(SESSIONS)]
        try:
            yield
        finally:
            stopped.set()
            for future in futures:
                future.result()


def _exists(url: str) -> bool:
    with contextlib.suppress(OSError), open_url(url, timeout=20):
        return True
    return False


@pytest.mark.parametrize("shards", [1, 2])
def test_all_panels_have_data_and_no_alert_fires(tmp_path: Path, shards: int) -> None:
    missing = POSTGRES_METRICS | (ROUTING_METRICS if shards == 1 else set())
    with contextlib.ExitStack() as stack:
        (bucket := tmp_path / "bucket").mkdir()
        settings = {**PROXY_SETTINGS, "bucket": str(bucket)}
        cluster = stack.enter_context(running_cluster(folder=tmp_path / "nodes", shards=shards, **settings))
        gateway = GatewayServer(tmp_path / "gateway", cluster.targets)
        stack.enter_context(running(gateway))
        nodes = [cluster.address(name, "ops", shard) for name in cluster.names for shard in range(shards)]
        monitor = stack.enter_context(running_prometheus(tmp_path, [*nodes, f"{LOOPBACK}:{gateway.ports['ops']}"]))
        stack.enter_context(under_load(cluster, gateway))
        load_query = f"sum(rate(durable_streams_append_bytes_total[10s])) > 0 and sum(up) == {len(nodes) + 1}"
        wait_until(lambda: _has_data(monitor, load_query), "Prometheus does not see all targets and the appends")
        wait_until(
            lambda: _has_data(monitor, "sum(durable_streams_live_readers) > 0"), "Prometheus sees no live reader"
        )
        # A rate needs two scrapes, and a series exists only after its first event.
        list_empty = partial(empty_panels, monitor, missing)
        wait_until(lambda: not list_empty(), lambda: f"panels without data: {list_empty()}")
        # One stall of the test machine dominates the early percentiles, so these two alerts may be pending.
        has_no_alerts = lambda: not {*monitor.alerts()} - {"DurableStreamsHighEventLoopLag", "DurableStreamsSlowDisk"}  # noqa: E731
        wait_until(has_no_alerts, lambda: f"alerts on a healthy cluster: {monitor.alerts()}")
        absent = {name for name in metric_names(RULES) if not monitor.query(name)}
        assert absent <= OPTIONAL_METRICS | missing
        assert len(monitor.query("durable_streams_raft_term")) == len(nodes)  # Panels use it to exclude gateways.
        labels = {row["metric"].get("shard") for row in monitor.query("durable_streams_raft_term")}
        assert labels == ({None} if shards == 1 else {"0", "1"})
        for name in ("http_request", "grpc_call", "commit", "delivery"):
            assert monitor.query(f"sum(durable_streams_{name}_seconds_sum) > 0"), name
        time.sleep(SOAK_S)
        assert not monitor.query('count_over_time(ALERTS{alertstate="firing"}[1d])')


def empty_panels(monitor: Prometheus, missing_metrics: set[str]) -> list[str]:
    """Return the title and query of each panel that has no data, unless it shows only ``missing_metrics``."""
    empty = [(title, query) for title, query in QUERIES if not monitor.query(substitute_variables(query))]
    return [f"{title}: {query}" for title, query in empty if not metric_names(query) <= missing_metrics]


def substitute_variables(expression: str) -> str:
    """Substitute the Grafana variables with values that select everything."""
    for variable, value in VARIABLES.items():
        expression = expression.replace(variable, value)
    return expression


def metric_names(text: str) -> set[str]:
    """Return the metric names that occur in ``text``."""
    return set(re.findall(r"\bdurable_streams_\w+", text))


def _has_data(monitor: Prometheus, expression: str) -> bool:
    with contextlib.suppress(OSError):
        return bool(monitor.query(expression))
    return False


def test_queries_filter_by_namespace_and_job() -> None:
    assert len(PANELS) > 15
    for _, expression in QUERIES:
        for selector in re.findall(r"durable_streams_\w+(\{[^}]*\})?", expression):
            assert selector.startswith('{namespace=~"$namespace",job=~"$job"'), expression


@pytest.mark.parametrize(("title", "metric"), [("Appends", "appends"), ("Bytes appended", "append_bytes")])
def test_append_through_gateway_is_counted_once(tmp_path: Path, title: str, metric: str) -> None:
    values_by_series = {
        f'durable_streams_{metric}_total{{job="streams",instance="gateway"}}': "0+4x20",
        f'durable_streams_{metric}_total{{job="streams",instance="node"}}': "0+4x20",
        'durable_streams_raft_term{job="streams",instance="node"}': "1+0x20",
    }
    check_query(tmp_path, dict(QUERIES)[title], values_by_series, 4)


@pytest.mark.parametrize(("title", "metric"), [("Streams", "streams"), ("Subscriptions", "subscriptions")])
def test_replicated_gauge_counts_each_shard_once(tmp_path: Path, title: str, metric: str) -> None:
    values_by_series = {
        f'durable_streams_{metric}{{job="streams",shard="{shard}",instance="n{node}-{shard}"}}': f"{count}+0x20"
        for shard, count in enumerate((5, 7))
        for node in range(3)
    }
    check_query(tmp_path, dict(QUERIES)[title], values_by_series, 12)


def check_query(tmp_path: Path, expression: str, values_by_series: dict[str, str], expected: int) -> None:
    query = substitute_variables(expression)
    case = {
        "interval": "1s",
        "input_series": [{"series": series, "values": values} for series, values in values_by_series.items()],
        "promql_expr_test": [{"expr": f"round({query})", "eval_time": "20s", "exp_samples": [{"value": expected}]}],
    }
    path = tmp_path / "test.yml"
    path.write_text(yaml.safe_dump({"evaluation_interval": "1s", "tests": [case]}))
    result = subprocess.run(["promtool", "test", "rules", str(path)], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("role", ["node", "gateway"])
def test_metrics_pass_promtool_lint(tmp_path: Path, role: str) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(folder=tmp_path / "nodes", **PROXY_SETTINGS))
        gateway = GatewayServer(tmp_path / "gateway", cluster.targets)
        stack.enter_context(running(gateway))
        url = gateway.ops_url if role == "gateway" else f"http://{LOOPBACK}:{cluster.base_port + 3}"
        with open_url(f"{url}/metrics", timeout=20) as response:
            text = response.read()
    result = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, check=False)
    assert (result.returncode, (result.stdout + result.stderr).decode()) == (0, "")
