"""Requests from other websites to a node and a gateway that have no auth file."""

import re
from collections.abc import Iterator

import httpx
import pytest

from durable_streams_cluster.config.node import Config
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, Server, running, running_server

pytestmark = pytest.mark.integration

FOREIGN = {"origin": "https://evil.test"}
OPEN_ROUTES = re.compile(r"stream\.(?!list).*|view\..*|yjs\..*|proxy\.(?!passthrough).*")
"""The routes that a foreign page may use. They concern streams that the page names, or need their own credentials."""


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Server]]:
    public_url = ["--public-url", "https://streams.test"]
    proxy = {"proxy_secret": "p" * 32, "proxy_allow": "http://upstream.test", "proxy_routes": "x=http://upstream.test"}
    with running_server(*public_url, **proxy) as node:
        targets = [f"{LOOPBACK}:{node.ports['grpc']}"]
        with running(GatewayServer(tmp_path_factory.mktemp("gateway"), targets, public_url)) as gateway:
            yield [node, gateway]


def test_foreign_page_is_rejected_on_all_but_the_open_routes(servers: list[Server]) -> None:
    for server in servers:
        with httpx.Client(base_url=server.url, headers=FOREIGN) as client:
            rejected = set()
            for path, operations in client.get("/openapi.json").json()["paths"].items():
                for method, operation in operations.items():
                    if method == "parameters" or not (routes := operation.get("x-routes")):
                        continue
                    url = re.sub(r"\{.*?\}", "x", path) + ("?live=sse" if "stream.multiplex" in routes else "")
                    is_open = all(OPEN_ROUTES.fullmatch(route) for route in routes)
                    response = client.request(method, url)
                    assert (response.status_code != 403) == is_open, (method, url, response.text)
                    if not is_open:
                        rejected.update(routes)
            assert {"stream.list", "prefix.delete", "subscription.create", "tokens.revoke"} <= rejected


def test_foreign_page_can_follow_a_stream_but_not_a_prefix(servers: list[Server]) -> None:
    for server in servers:
        with httpx.Client(base_url=server.stream(""), headers=FOREIGN) as client:
            client.put("closed", headers={"stream-closed": "true"}).raise_for_status()
            streams = {"streams": [{"url": "closed"}]}
            assert client.post("?live=sse", json=streams).status_code == 200
            for response in (
                client.post("?live=sse", json={**streams, "prefixes": [{"url": ""}]}),
                client.get("?forks_of=closed"),
            ):
                assert response.status_code == 403
                assert re.search("https://evil.test.*cors-origins", response.text)


def test_listeners_reject_rebound_host(servers: list[Server]) -> None:
    for server in servers:
        with httpx.Client(headers={"content-type": "text/plain"}) as client:
            stream = server.stream("s")
            client.put(stream).raise_for_status()
            for method, url in (("POST", stream), ("GET", stream), ("GET", f"{server.ops_url}/metrics")):
                assert client.request(method, url, content="x", headers={"host": "streams.test"}).is_success
                response = client.request(method, url, content="y", headers={"host": "evil.test:4437"})
                assert response.status_code == 403
                assert re.search("evil.test:4437.*public-url", response.text)
            assert "y" not in client.get(stream).text
            response = client.post(stream, headers={"host": "evil.test", "producer-id": "p"})
            assert response.status_code == 401, "a producer would take 403 for a stale epoch"


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"advertise": "n1.test"}, {b"n1.test"}),
        ({"advertise": "n1", "public-url": "https://A.test:1/x"}, {b"n1", b"a.test"}),
        ({"advertise": "n1", "cors-origins": "http://b.test:3000"}, {b"n1", b"b.test"}),
        ({"auth-file": "auth.toml"}, None),
        ({"http": "0.0.0.0:4437", "allow-unauthenticated": "true"}, None),
    ],
)
def test_checks_host_only_on_loopback_without_auth_file(flags: dict[str, str], expected: set[bytes] | None) -> None:
    config = Config.load(flags, {}, None)
    assert config.allowed_hosts(config.listen.http) == expected
