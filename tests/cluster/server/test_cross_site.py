"""Requests from other websites to a node, a gateway and an embedded node that have no auth file."""

import contextlib
import re
from collections.abc import Iterator

import httpx
import pytest
import yaml

from durable_streams_cluster import EmbeddedNode
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Config
from tests.support import nginx
from tests.support.asgi_server import serving
from tests.support.client_headers import OTHER_CLIENTS, PLAIN_HTTP_BROWSERS
from tests.support.gateway_process import GatewayServer
from tests.support.server_process import LOOPBACK, ROOT, Server, expose, free_ports, running, running_server

pytestmark = pytest.mark.integration

FOREIGN = {"origin": "https://evil.test"}
PROXY_ROUTES = r"proxy\.(?!passthrough).*"
"""The routes that need their own credentials."""
STREAM_ROUTES = r"stream\.(?!list).*|view\..*|yjs\..*"
"""The routes that concern streams that the page names."""


@contextlib.contextmanager
def running_node_and_gateway(directory, **settings):
    settings["public_url"] = "https://streams.test"
    proxy = {"proxy_secret": "p" * 32, "proxy_allow": "http://upstream.test", "proxy_routes": "x=http://upstream.test"}
    with running_server(**settings, **proxy) as node:
        targets = [f"{LOOPBACK}:{node.ports['grpc']}"]
        config = directory / "gateway.toml"
        config.write_text("".join(f'{key.replace("_", "-")} = "{value}"\n' for key, value in settings.items()))
        with running(GatewayServer(directory, targets, ["--config", str(config)])) as gateway:
            yield [node, gateway]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Server]]:
    with running_node_and_gateway(tmp_path_factory.mktemp("gateway")) as started:
        yield started


@pytest.fixture(scope="module")
def wildcard_servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Server]]:
    with running_node_and_gateway(tmp_path_factory.mktemp("gateway"), cors_origins="*") as started:
        yield started


@pytest.mark.parametrize(
    ("fixture", "open_routes"), [("servers", PROXY_ROUTES), ("wildcard_servers", f"{PROXY_ROUTES}|{STREAM_ROUTES}")]
)
def test_foreign_page_is_rejected_on_all_but_the_open_routes(fixture, open_routes, request) -> None:
    for server in request.getfixturevalue(fixture):
        with httpx.Client(base_url=server.url, headers=FOREIGN) as client:
            rejected = set()
            for path, operations in client.get("/openapi.json").json()["paths"].items():
                for method, operation in operations.items():
                    if method == "parameters" or not (routes := operation.get("x-routes")):
                        continue
                    url = re.sub(r"\{.*?\}", "x", path) + ("?live=sse" if "stream.multiplex" in routes else "")
                    is_open = all(re.fullmatch(open_routes, route) for route in routes)
                    response = client.request(method, url)
                    assert (response.status_code != 403) == is_open, (method, url, response.text)
                    if not is_open:
                        rejected.update(routes)
            assert {"stream.list", "prefix.delete", "subscription.create", "tokens.revoke"} <= rejected


@pytest.mark.parametrize("page", [FOREIGN, {"sec-fetch-site": "cross-site"}])
def test_fast_path_rejects_foreign_page(servers: list[Server], page) -> None:
    producer = {"producer-id": "p", "producer-epoch": "0", "producer-seq": "0"}
    for server in servers:
        with httpx.Client(headers={"content-type": "text/plain"}) as client:
            stream = server.stream("private")
            client.put(stream, content="secret").raise_for_status()
            for response in (client.get(stream, headers=page), client.post(stream, content="x", headers=page)):
                assert response.status_code == 403
                assert "cors-origins" in response.text
            response = client.post(stream, content="x", headers=page | producer)
            assert response.status_code == 401, "a producer would take 403 for a stale epoch"
            assert client.get(stream, headers={"origin": "http://localhost:3000"}).text == "secret"


@pytest.mark.parametrize(
    ("headers", "policy"),
    [
        ({"accept-language": "en"}, "same-site"),
        ({"accept-language": "en", "referer": "http://evil.test/"}, "same-site"),
        ({"accept-language": "en", "referer": "http://localhost:3000/"}, "cross-origin"),
        ({"accept-language": "*", "sec-fetch-mode": "cors"}, "cross-origin"),
        ({}, "cross-origin"),
    ],
)
def test_unidentified_page_cannot_embed_a_stream(servers, wildcard_servers, headers, policy) -> None:
    for group, expected in ((servers, policy), (wildcard_servers, "cross-origin")):
        for server in group:
            httpx.put(server.stream("image"), content="x").raise_for_status()
            response = httpx.get(server.stream("image"), headers=headers)
            assert response.headers.get_list("cross-origin-resource-policy") == [expected]


def test_wildcard_lets_foreign_page_follow_a_stream_but_not_a_prefix(wildcard_servers: list[Server]) -> None:
    for server in wildcard_servers:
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


def test_listeners_on_all_interfaces_check_host_only_for_plain_http_browsers(tmp_path) -> None:
    node = Server(tmp_path, ["--in-memory"])
    gateway = GatewayServer(tmp_path, [f"{LOOPBACK}:{node.ports['grpc']}"])
    with running(expose(node)), running(expose(gateway)), httpx.Client() as client:
        client.put(node.stream("s"), content="secret").raise_for_status()
        for server in (node, gateway):
            for url in (server.stream("s"), server.stream(""), f"{server.ops_url}/metrics"):
                for headers in OTHER_CLIENTS:
                    assert client.get(url, headers={**headers, "host": "streams.dev"}).status_code == 200
                for headers in PLAIN_HTTP_BROWSERS:
                    assert client.get(url, headers={**headers, "host": "streams.dev"}).status_code == 403
                    assert client.get(url, headers=headers).status_code == 200


@pytest.mark.parametrize("forwarded_host", ["$host", "$http_host", "$proxy_host"])
async def test_embedded_node_rejects_rebound_host_but_serves_a_local_nginx(forwarded_host, tmp_path) -> None:
    (port,) = free_ports(1)
    async with EmbeddedNode(None) as node, serving(node.asgi) as (_, url), httpx.AsyncClient() as client:
        location = f"location / {{ proxy_pass {url}; proxy_set_header Host {forwarded_host}; }}"
        config = nginx.complete_config(tmp_path, f"server {{ listen {LOOPBACK}:{port}; {location} }}")
        with nginx.running_config(tmp_path, config, port):
            proxied = f"http://{LOOPBACK}:{port}/v1/stream/s"
            headers = {"host": f"app.test:{port}", "content-type": "text/plain"}
            assert (await client.put(proxied, content="secret", headers=headers)).status_code == 201
            assert (await client.get(proxied, headers=headers)).text == "secret"
        rebound = await client.get(f"{url}/v1/stream/s", headers={"host": f"evil.test:{httpx.URL(url).port}"})
        assert rebound.status_code == 403
        assert "public_url" in rebound.text


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"advertise": "n1.test"}, {b"n1.test"}),
        ({"advertise": "n1", "public-url": "https://A.test:1/x"}, {b"n1", b"a.test"}),
        ({"advertise": "n1", "cors-origins": "http://b.test:3000"}, {b"n1", b"b.test"}),
        ({"auth-file": "auth.toml"}, None),
        ({"advertise": "n1", "http": "0.0.0.0:4437", "allow-unauthenticated": "true"}, {b"n1"}),
        ({"auth-file": "auth.toml", "check-host": "true"}, None),
    ],
)
def test_allows_configured_hosts_without_auth_file(flags: dict[str, str], expected: set[bytes] | None) -> None:
    config = Config.load(flags, {}, None)
    assert config.allowed_hosts == expected


def test_compose_example_checks_host() -> None:
    services = yaml.safe_load((ROOT / "examples/compose/compose.yaml").read_text())["services"]
    gateway = GatewayConfig.load({}, services.pop("gateway")["environment"], None)
    assert gateway.allowed_hosts == set()
    assert gateway.always_checks_host_on(gateway.http)
    for name, service in services.items():
        node = Config.load({}, service["environment"], None)
        assert node.allowed_hosts == {name.encode()}
        assert node.always_checks_host_on(node.listen.http)
