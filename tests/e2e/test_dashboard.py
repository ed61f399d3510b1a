"""A Prometheus that reads three live nodes and a gateway: what the dashboard asks for is there, and no alert fires.

``CALM_MINUTES=60``: for so long; without it for as long as it takes to see each panel filled.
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
# Of which there is nothing to see in a healthy cluster that does without TLS.
ABSENT = {"durable_streams_peer_rejected_total", "durable_streams_certificate_expiry_timestamp_seconds"}
CALM_S = 60 * float(os.environ.get("CALM_MINUTES", "0"))
TALKS = 8
VARIABLES = {"$namespace": ".*", "$job": ".*", "$__rate_interval": "10s"}


class Prometheus:
    """As much of its API as is asked here."""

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
        """Of which the condition holds, be it for long or not."""
        return [each["labels"]["alertname"] for each in self._get("alerts")["alerts"]]


@contextlib.contextmanager
def prometheus(folder: Path, ports: list[int]) -> Iterator[Prometheus]:
    """Reads these ops listeners every second."""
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
    """Eight conversations at a time: 200 short appends each over gRPC, read at times, and followed to the end."""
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
        until(lambda: _exists(gateway.stream(name)), "the stream is not there")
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
        until(lambda: _asks(watching, enough), "nothing is counted")
        until(lambda: _asks(watching, "sum(durable_streams_live_readers) > 0"), "no reader is seen")
        # A rate needs two scrapes of its series, and each series begins when what it counts first happens.
        until(lambda: not unanswered(watching), lambda: f"no answer: {unanswered(watching)}")
        # One moment in which this machine stands still is in the first minutes' percentiles, and fires nothing.
        calm = lambda: not {*watching.alerts()} - {"DurableStreamsHighEventLoopLag", "DurableStreamsSlowDisk"}  # noqa: E731
        until(calm, lambda: f"{watching.alerts()} though all is well")
        absent = {name for name in names_in(RULES) if not watching.query(name)}
        assert absent <= ABSENT
        time.sleep(CALM_S)
        assert not watching.query('count_over_time(ALERTS{alertstate="firing"}[1d])')


def unanswered(watching: Prometheus) -> list[str]:
    """The panels, with their queries, that have nothing to show."""
    return [f"{title}: {asked}" for title, asked in QUERIES if not watching.query(filled(asked))]


def filled(expression: str) -> str:
    """As Grafana fills variables in, for everything."""
    for variable, value in VARIABLES.items():
        expression = expression.replace(variable, value)
    return expression


def names_in(text: str) -> set[str]:
    """Every series that is asked for."""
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


@pytest.mark.parametrize("what", ["a node", "a gateway"])
def test_promtool_finds_nothing_wrong_with_the_metrics(tmp_path: Path, what: str) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(folder=tmp_path / "nodes"))
        gateway = GatewayServer(tmp_path / "gateway", cluster.targets)
        stack.enter_context(running(gateway))
        url = gateway.ops_url if what == "a gateway" else f"http://{LOOPBACK}:{cluster.base_port + 3}"
        with urllib.request.urlopen(f"{url}/metrics", timeout=20) as answer:
            text = answer.read()
    done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, check=False)
    assert (done.returncode, (done.stdout + done.stderr).decode()) == (0, "")
