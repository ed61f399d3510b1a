"""The names and the metrics of limits, as an operator sees them on a real node and gateway."""

import re
from collections.abc import Iterator
from typing import NamedTuple

import httpx
import pytest

from durable_streams_client import tokens
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.features.subscriptions.quota import MAX_OVERLAPPING_PATTERNS
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running, running_server

pytestmark = pytest.mark.integration

SIGNING_KEY = "5" * 64
AUTH_FILE = f"""
[signing]
keys = ["{SIGNING_KEY}"]

[limits]
requests-per-second = 1000
append-bytes-per-second = "10MiB"
live-reads = 1000
"""


class Deployment(NamedTuple):
    node: Server
    gateway: Server


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    folder = tmp_path_factory.mktemp("limits")
    auth_file = folder / "auth.toml"
    auth_file.write_text(AUTH_FILE)
    auth_file.chmod(0o600)
    with running_server(auth_file=str(auth_file), proxy_secret="s" * 32, proxy_allow="https://example.com/**") as node:
        target = f"{LOOPBACK}:{node.ports['grpc']}"
        with running(GatewayServer(folder, [target], ["--auth-file", str(auth_file)])) as gateway:
            yield Deployment(node, gateway)


def scrape_limits(server: Server, family: str) -> dict[str, float]:
    text = httpx.get(f"http://{LOOPBACK}:{server.ports['ops']}/metrics").text
    samples = re.findall(rf'durable_streams_{family}\{{limit="(\w+)"\}} (\S+)', text)
    return {label: float(value) for label, value in samples}


def test_node_exports_the_use_and_the_capacity_of_every_limit(deployment: Deployment) -> None:
    capacities = scrape_limits(deployment.node, "limit_capacity")
    # The attempts of a read are no resource, so that limit has only rejections.
    assert [limit for limit in Limit if limit.label not in capacities] == [Limit.READ_ATTEMPTS]
    assert all(capacities.values())
    assert scrape_limits(deployment.node, "limit_used").keys() == capacities.keys()


def test_idle_gateway_exports_the_limits_per_principal(deployment: Deployment) -> None:
    capacities = scrape_limits(deployment.gateway, "limit_capacity")
    assert capacities["request_rate"] == capacities["live_reads"] == 1000


def test_gateway_passes_on_the_name_of_a_subscription_limit(deployment: Deployment) -> None:
    token = tokens.mint(SIGNING_KEY, subject="eve", all="eve/", ttl_s=600)
    url = f"http://{LOOPBACK}:{deployment.gateway.ports['http']}/v1/stream/__ds/subscriptions"
    spec = {"type": "pull-wake", "pattern": "eve/jobs/*", "wake_stream": "eve/wakes"}
    with httpx.Client(headers={"authorization": f"Bearer {token}"}, timeout=30) as client:
        responses = [client.put(f"{url}/s{number}", json=spec) for number in range(MAX_OVERLAPPING_PATTERNS + 1)]
    assert responses[-1].json()["error"]["limit"] == "overlapping_patterns"
    assert scrape_limits(deployment.node, "limit_rejections_total")["overlapping_patterns"] == 1
