"""Prefixes, subscriptions and ``ReadProxy`` behind a reverse proxy that has no route."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

import httpx
import pytest
from fastapi import FastAPI

from durable_streams_client import Client, DurableStreamError, OutcomeUnknownError, PrefixListed, StreamNotFoundError
from durable_streams_client.ai import ReadProxy
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.http import missing_route
from durable_streams_client.transport.http.missing_route import MAX_OUTAGES, MissingRouteDetector, is_bare_not_found
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_cluster import EmbeddedNode
from tests.client.ai.apps import browser_for
from tests.client.fake_transport import MisroutingProxy, make_client
from tests.client.streams.test_prefix import take
from tests.support.httpx_bridge import HttpxClient
from tests.support.virtual_time_node import start_node

in_virtual_time = pytest.mark.loop("virtual", timeout_s=3600)


@pytest.mark.parametrize(
    ("status", "headers", "is_bare"),
    [
        (404, {}, True),
        (404, {"content-type": "text/html", "cache-control": "no-cache"}, True),
        (404, {"content-type": "application/jsonl"}, True),
        (404, {"content-type": "Application/JSON; charset=utf-8"}, False),
        (404, {"content-type": "application/problem+json"}, False),
        (404, {"content-type": "text/plain", "cache-control": "private, No-Store"}, False),
        (403, {}, False),
    ],
)
def test_recognizes_bare_404(status: int, headers: dict[str, str], is_bare: bool) -> None:
    assert is_bare_not_found(status, headers) == is_bare


class Requester:
    """A client whose server has responded, with a manual clock."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.detector = MissingRouteDetector(lambda: self.now_s)
        self.detector.confirm_server()

    def measure_outage_s(self) -> float:
        """Send a request every 10 seconds while others succeed, and return the time until its 404 is reported."""
        start_s = self.now_s
        while self.detector.detect("GET", "s", 404, {}) and self.now_s - start_s < 600:
            self.now_s += 10
            self.detector.detect("HEAD", "s", 200, {})
            self.detector.detect("GET", "other", 200, {})
        return self.now_s - start_s


def test_reports_404_from_60_seconds_until_another_response_or_a_long_pause() -> None:
    requester = Requester()
    assert requester.measure_outage_s() == 60
    requester.now_s += 299
    assert requester.measure_outage_s() == 0
    requester.detector.detect("GET", "s", 502, {})
    assert requester.measure_outage_s() == 60
    requester.now_s += 300
    assert requester.measure_outage_s() == 60


def test_does_not_count_earlier_outage_in_which_request_was_not_repeated() -> None:
    requester = Requester()
    requester.detector.detect("GET", "s", 404, {})
    requester.now_s += 60
    assert requester.measure_outage_s() == 60


def test_remembers_a_limited_number_of_requests() -> None:
    requester = Requester()
    requester.measure_outage_s()
    for index in range(MAX_OUTAGES):
        requester.detector.detect("GET", str(index), 404, {})
    assert requester.measure_outage_s() == 60


@in_virtual_time
async def test_follow_prefix_outlasts_outage() -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        await client.stream("runs/a", content_type="text/plain").create(body=b"a")
        proxy.misroute(10)
        async with aclosing(client.follow_prefix("runs/")) as events:
            assert (await take(events, 3))["runs/a"] == ["Created", b"a"]


@in_virtual_time
@pytest.mark.parametrize(("has_responded", "expected_s"), [(False, 0), (True, 60)])
async def test_follow_prefix_reports_404_that_persists(has_responded: bool, expected_s: float) -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        if has_responded:
            await client.stream("s").create()
        proxy.misroute(math.inf)
        start_s = loop_time()
        with pytest.raises(StreamNotFoundError):
            await anext(client.follow_prefix("runs/"))
        assert expected_s <= loop_time() - start_s < expected_s + 3


@in_virtual_time
async def test_client_that_expects_own_server_outlasts_outage_from_the_start() -> None:
    proxy = MisroutingProxy((await start_node()).app)
    async with make_client(proxy.create_transport()) as client:
        client.session.expect_own_server()
        proxy.misroute(10)
        async with aclosing(client.follow_prefix("runs/")) as events:
            assert isinstance(await anext(events), PrefixListed)


@in_virtual_time
async def test_follow_prefix_outlasts_outage_without_deployment_id() -> None:
    """A multiplexed read through a ``ReadProxy`` has no ``Stream-Deployment`` header."""

    async def hide_deployment(response: httpx.Response) -> None:
        response.headers.pop("stream-deployment", None)

    proxy = MisroutingProxy((await start_node()).app)
    http_client = httpx.AsyncClient(transport=proxy, event_hooks={"response": [hide_deployment]})
    async with make_client(HttpTransport("http://node", client=HttpxClient(http_client))) as client:
        for outage_length in (0, 10):
            proxy.misroute(outage_length)
            async with aclosing(client.follow_prefix("runs/")) as events:
                assert isinstance(await anext(events), PrefixListed)
        assert proxy.has_misrouted


@asynccontextmanager
async def subscribed() -> AsyncIterator[tuple[Client, MisroutingProxy]]:
    """Yield a client and its proxy. The subscription ``s`` has the pending messages 1 and 2."""
    async with EmbeddedNode(None) as node:
        proxy = MisroutingProxy(node.asgi)
        async with make_client(proxy.create_transport()) as client:
            await client.subscription("s").create("work/*")
            stream = client.stream("work/a", content_type="application/json")
            await stream.create(body=1)
            await stream.append(2)
            yield client, proxy


@pytest.mark.loop("asyncio", timeout_s=60)
async def test_busy_worker_outlasts_outage() -> None:
    async with subscribed() as (client, proxy):
        messages = []
        async with client.subscription("s").worker(idle_s=0) as worker:
            async for work in worker:
                messages += work.json()
                proxy.misroute(2)
        assert messages == [1, 2]
        assert not (await client.subscription("s").read()).pending


@pytest.mark.loop("asyncio", timeout_s=60)
async def test_worker_reports_404_that_persists(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(missing_route, "MAX_OUTAGE_S", 0)
    async with subscribed() as (client, proxy), client.subscription("s").worker() as worker:
        proxy.misroute(math.inf)
        with pytest.raises(DurableStreamError, match="the server responded 404"):
            await anext(worker)


@pytest.mark.loop("asyncio", timeout_s=60)
async def test_does_not_repeat_deletion_of_subscription() -> None:
    async with subscribed() as (client, proxy):
        proxy.misroute(1, is_forwarded=True)
        with pytest.raises(OutcomeUnknownError, match="a proxy has responded with status 404"):
            await client.subscription("s").delete()


@in_virtual_time
async def test_read_proxy_reports_outage_instead_of_missing_stream() -> None:
    proxy = MisroutingProxy((await start_node()).app)
    read_proxy = ReadProxy("http://node", lambda *_: True)
    read_proxy._client = httpx.AsyncClient(transport=proxy)
    app = FastAPI()
    app.mount("/streams", read_proxy)
    async with aclosing(read_proxy), browser_for(app) as browser:
        proxy.misroute(1)
        assert (await browser.get("/streams/s")).status_code == 404  # The URL may be wrong.
        assert (await browser.get("/streams/s")).json()["error"]["code"] == "not_found"
        proxy.misroute(math.inf)
        for _ in range(2):
            assert (await browser.get("/streams/s")).status_code == 503
            await asyncio.sleep(31)
        assert (await browser.get("/streams/s")).status_code == 404


@in_virtual_time
async def test_read_proxy_does_not_repeat_configured_deployment_header() -> None:
    read_proxy = ReadProxy("http://node", lambda *_: True, headers={"Stream-Deployment": "unknown"})
    read_proxy._client = httpx.AsyncClient(transport=MisroutingProxy((await start_node()).app))
    app = FastAPI()
    app.mount("/streams", read_proxy)
    async with aclosing(read_proxy), browser_for(app) as browser:
        assert (await browser.get("/streams/s")).json()["error"]["code"] == "not_found"
