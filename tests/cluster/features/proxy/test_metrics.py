"""The metrics of the proxy."""

import asyncio

import pytest

from durable_streams_cluster.egress.errors import UpstreamTimeout
from tests.cluster.features.proxy.servers import CREATE_REQUEST, FakeResponse, ProxyProcess
from tests.support.metrics import scrape
from tests.support.virtual_time_node import start_node

pytestmark = pytest.mark.loop("virtual")


async def test_counts_upstream_requests_and_recordings() -> None:
    upstream = FakeResponse().emit(b"data")
    proxy = ProxyProcess(await start_node(), upstream, UpstreamTimeout("no response"))
    await proxy.create_response()
    await proxy.request(CREATE_REQUEST)
    assert scrape(proxy.metrics)["limit_used{limit=proxy_requests}"] == 1
    upstream.end()
    await asyncio.sleep(1)
    samples = scrape(proxy.metrics)
    assert {name: n for name, n in samples.items() if n and name.startswith("proxy_") and "bucket" not in name} == {
        "proxy_upstream_requests_total{outcome=2xx}": 1,
        "proxy_upstream_requests_total{outcome=timeout}": 1,
        "proxy_upstream_seconds_count{}": 2,
        "proxy_recordings_total{outcome=complete}": 1,
    }
