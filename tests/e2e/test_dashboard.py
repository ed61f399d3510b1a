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
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from durable_streams_client.sync import Client
from tests.helm.rendering import CHART
from tests.support.cluster_process import PORTS_APART, LocalCluster, running_cluster
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, free_ports, running, until

pytestmark = pytest.mark.nightly(part="monitoring")

DASHBOARD = json.loads((CHART / "files" / "dashboard.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
QUERIES = [(panel["title"], target["expr"]) for panel in PANELS for target in panel["targets"]]
RULES = (CHART / "files" / "alerts.yaml").read_text()
# Metrics that a healthy cluster without TLS does not export.
ABSENT = {"durable_streams_peer_rejected_total", "durable_streams_certificate_expiry_timestamp_seconds"}
CALM_S = 60 * float(os.environ.get("SOAK_MINUTES", "0"))
TALKS = 8
VARIABLES = {"$namespace": ".*", "$job": ".*", "$__rate_interval": "10s"}


class Prometheus:
    """A minimal client for the Prometheus HTTP API."""

    def __init__(self, url: str) -> None:
        self._url = url

    def _get(self, path: str, **parameters: str) -> Any:
        query = urllib.parse.urlencode(parameters)
        with urllib.request.urlopen(f"{self._url}/api/v1/{path}?{query}", timeout=20) as answer:
            return json.load(answer)["data"]

    def query(self, expression: str) -> list[Any]:
        found: list[Any] = self._get("query", query=expression)["result"]
        return found

    def alerts(self) -> list[str]:
        """Return the names of the pending and firing alerts."""
        return [each["labels"]["alertname"] for each in self._get("alerts")["alerts"]]


@contextlib.contextmanager
def prometheus(folder: Path, ports: list[int]) -> Iterator[Prometheus]:
    """Run a Prometheus server that scrapes the given ops ports every second."""
    (port,) = free_ports(1)
    targets = [f"{LOOPBACK}:{each}" for each in ports]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(CHART / "files" / "alerts.yaml")],
        "scrape_configs": [{"job_name": "streams", "static_configs": [{"targets": targets}]}],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = ["prometheus", f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/tsdb"]
    with (folder / "prometheus.log").open("wb") as log:
        child = subprocess.Popen(
            [*command, f"--web.listen-address={LOOPBACK}:{port}"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        yield Prometheus(f"http://{LOOPBACK}:{port}")
    finally:
        child.terminate()
        child.wait(20)


@contextlib.contextmanager
def load(cluster: LocalCluster, gateway: GatewayServer) -> Iterator[None]:
    """Run eight concurrent sessions. Each makes 200 small gRPC appends, with periodic reads and a live reader."""
    ended = threading.Event()

    def write(name: str) -> None:
        with Client(",".join(cluster.targets)) as client:
            stream = client.stream(name)
            stream.create(content_type="text/plain", ttl_s=600)
            for count in range(200):
                stream.append(b"x" * 100)
                if not count % 20:
                    with urllib.request.urlopen(gateway.stream(name), timeout=20) as answer:
                        answer.read()
                if ended.wait(0.05):
                    break
            stream.close()

    def follow(name: str) -> None:
        until(lambda: _exists(gateway.stream(name)), "the stream was not created")
        with urllib.request.urlopen(f"{gateway.stream(name)}?offset=-1&live=sse", timeout=90) as answer:
            while answer.readline():
                pass

    def talk(number: int) -> None:
        for count in itertools.count():
            if ended.is_set():
                break
            with ThreadPoolExecutor(2) as both:
                for each in [both.submit(do, f"talk-{number}-{count}") for do in (write, follow)]:
                    each.result()

    with ThreadPoolExecutor(TALKS) as talks:
        started = [talks.submit(talk, number) for number in range(TALKS)]
        try:
            yield
        finally:
            ended.set()
            for each in started:
                each.result()


def _exists(url: str) -> bool:
    with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=20):
        return True
    return False


def test_what_the_dashboard_asks_for_is_there_and_no_alert_fires(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(folder=tmp_path / "nodes"))
        gateway = GatewayServer(tmp_path / "gateway", cluster.targets)
        stack.enter_context(running(gateway))
        ports = [cluster.base_port + PORTS_APART * number + 3 for number in range(cluster.nodes)]
        watching = stack.enter_context(prometheus(tmp_path, [*ports, gateway.ports["ops"]]))
        stack.enter_context(load(cluster, gateway))
        enough = "sum(rate(durable_streams_append_bytes_total[10s])) > 0 and sum(up) == 4"
        until(lambda: _asks(watching, enough), "Prometheus does not see all targets and the appends")
        until(lambda: _asks(watching, "sum(durable_streams_live_readers) > 0"), "Prometheus sees no live reader")
        # A rate needs two scrapes, and a series exists only after its first event.
        until(lambda: not unanswered(watching), lambda: f"panels without data: {unanswered(watching)}")
        # One stall of the test machine dominates the early percentiles, so these two alerts may be pending.
        calm = lambda: not {*watching.alerts()} - {"DurableStreamsHighEventLoopLag", "DurableStreamsSlowDisk"}  # noqa: E731
        until(calm, lambda: f"alerts on a healthy cluster: {watching.alerts()}")
        absent = {name for name in names_in(RULES) if not watching.query(name)}
        assert absent <= ABSENT
        time.sleep(CALM_S)
        assert not watching.query('count_over_time(ALERTS{alertstate="firing"}[1d])')


def unanswered(watching: Prometheus) -> list[str]:
    """Return the title and query of each panel that has no data."""
    return [f"{title}: {asked}" for title, asked in QUERIES if not watching.query(filled(asked))]


def filled(expression: str) -> str:
    """Substitute the Grafana variables with values that select everything."""
    for variable, value in VARIABLES.items():
        expression = expression.replace(variable, value)
    return expression


def names_in(text: str) -> set[str]:
    """Return the metric names that occur in ``text``."""
    return set(re.findall(r"\bdurable_streams_\w+", text))


def _asks(watching: Prometheus, expression: str) -> bool:
    with contextlib.suppress(OSError):
        return bool(watching.query(expression))
    return False


def test_panels_show_what_there_is_by_its_names() -> None:
    assert len(PANELS) > 15
    for _, expression in QUERIES:
        for selector in re.findall(r"durable_streams_\w+(\{[^}]*\})?", expression):
            assert selector.startswith('{namespace=~"$namespace",job=~"$job"'), expression


@pytest.mark.parametrize("role", ["node", "gateway"])
def test_promtool_finds_nothing_wrong_with_the_metrics(tmp_path: Path, role: str) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(folder=tmp_path / "nodes"))
        gateway = GatewayServer(tmp_path / "gateway", cluster.targets)
        stack.enter_context(running(gateway))
        url = gateway.ops_url if role == "gateway" else f"http://{LOOPBACK}:{cluster.base_port + 3}"
        with urllib.request.urlopen(f"{url}/metrics", timeout=20) as answer:
            text = answer.read()
    done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, check=False)
    assert (done.returncode, (done.stdout + done.stderr).decode()) == (0, "")
