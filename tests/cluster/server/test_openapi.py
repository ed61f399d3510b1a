"""``/openapi.json`` describes every route, header, parameter and error code of the server.

To fix a failure, declare the item in ``http_api/openapi/`` or in the feature's ``openapi.py``.
``tests/e2e/test_schemathesis.py`` checks the description against the responses of a live node.
"""

import ast
import asyncio
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from durable_streams_cluster.features.subscriptions import schemas
from durable_streams_cluster.features.subscriptions.leases import SubscriptionLease, Wake
from durable_streams_cluster.http_api import headers as h
from durable_streams_cluster.http_api import requests
from durable_streams_cluster.server.embedded import EmbeddedNode
from tests.cluster.server.access_harness import running_deployment
from tests.support.server_process import ROOT

Json = Mapping[str, Any]

HTTP_SOURCES = ("http_api/*.py", "http_server/*.py", "features/*/routes.py", "features/proxy/*.py", "features/yjs/*.py")
NOT_DESCRIBED = {
    # OpenAPI describes these as media types and security schemes.
    *("accept", "content-type", "authorization"),
    # Message framing and connection handling.
    *("connection", "content-length", "date", "expect", "host", "keep-alive", "transfer-encoding", "upgrade"),
    # Constant instructions to browsers and reverse proxies, and the ID in the log line of a 500.
    *("cross-origin-resource-policy", "x-accel-buffering", "x-content-type-options", "x-request-id"),
    "content-security-policy",
    # The server only rejects these, or notes their presence.
    *("content-range", "cookie", "accept-language", "referer", "sec-fetch-mode", "sec-fetch-dest", "sec-fetch-site"),
    # Header values and SSE fields that look like header names.
    *(
        "100-continue",
        "cross-origin",
        "no-cache",
        "no-store",
        "same-origin",
        "same-site",
        "x-gzip",
        "event",
        "data",
        "id",
    ),
    # It applies to every route, so docs/reference/http.md describes it once.
    "stream-deployment",
    # The parts of a request that an error can name.
    *("body", "query", "url"),
}
TAGS = {
    "streams": "Streams",
    "listener": "General",
    "subscriptions": "Subscriptions",
    "yjs": "Yjs",
    "proxy": "Proxy",
    "admin": "Admin",
}
NEVER_SENT = {
    ("proxy", "not_found", 404),  # A disabled proxy sends it, and has no operations.
    ("yjs", "INVALID_REQUEST", 412),  # The translations of errors that no Yjs route causes.
    ("yjs", "OUTCOME_UNKNOWN", 409),
}


class Served(NamedTuple):
    url: str
    route_names: list[str]
    document: Json


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, Served]:
    """The descriptions of a node and a gateway with authentication and all features, fetched without credentials."""

    async def fetch(directory: Path) -> dict[str, Served]:
        async with running_deployment(directory) as deployment:
            return {
                name: Served(
                    url, deployment.apps[name].route_names, (await deployment.http.get(f"{url}/openapi.json")).json()
                )
                for name, url in deployment.urls.items()
            }

    return asyncio.run(fetch(tmp_path_factory.mktemp("openapi")))


@pytest.fixture(scope="module")
def document(servers: Mapping[str, Served]) -> Json:
    return servers["node"].document


def operations(document: Json) -> list[Json]:
    return [operation for item in document["paths"].values() for operation in item.values()]


def described_errors(document: Json) -> Iterator[tuple[str, str, int]]:
    """Yield the tag, the code and the status of each error of each operation."""
    for operation in operations(document):
        for status, response in operation["responses"].items():
            if "$ref" in response:
                text = document["components"]["responses"][response["$ref"].rpartition("/")[2]]["description"]
                yield from ((operation["tags"][0], code, int(status)) for code in re.findall(r"`(\w+)`", text))


def server_errors() -> Iterator[tuple[str, str, int]]:
    """Yield the API, the code and the status of each error. ``tests/lint`` checks this page against the source."""
    page = (ROOT / "docs/reference/errors.md").read_text()
    for api, block in re.findall(r"do not edit: (\w+) -->(.*?)<!--", page, re.DOTALL):
        for code, statuses in re.findall(r"^\| `(\w+)` \| ([0-9, ]+) \|", block, re.MULTILINE):
            yield from ((api, code, int(status)) for status in statuses.split(", "))


def used_names(module: Path) -> Iterator[str]:
    """Yield the header names in the module's byte strings, and the fields that its errors name."""
    for node in ast.walk(ast.parse(module.read_bytes())):
        match node:
            case ast.Constant(bytes(value)):
                text = value.decode("latin-1")
                yield from re.findall(r"^[a-z0-9]+(?:-[a-z]+)+\Z|^[a-z-]+(?=: )", text, re.MULTILINE)
            case (
                ast.Tuple([ast.Constant(bytes(value)), ast.Name() | ast.Attribute() | ast.Call() | ast.BinOp()])
                | ast.Call(ast.Attribute(attr="get"), [ast.Constant(bytes(value)), *_])
                | ast.Compare(ast.Constant(bytes(value)), [ast.In()], [ast.Name("headers")])
            ) if value.isalpha():
                yield value.decode()
            case ast.Call(ast.Name("BadRequest"), [ast.Constant(str(field)), *_]) if field:
                yield field.lower()


@pytest.mark.parametrize("server", ["node", "gateway"])
def test_describes_every_route_at_the_url_of_the_server(server: str, servers: Mapping[str, Served]) -> None:
    url, route_names, document = servers[server]
    assert {name for operation in operations(document) for name in operation.get("x-routes", ())} == set(route_names)
    assert document["servers"] == [{"url": url}]
    assert "/readyz" in document["paths"]


def test_describes_exactly_the_error_codes_of_the_server(document: Json) -> None:
    errors = set(server_errors())
    described = set(described_errors(document))
    assert {(TAGS[api], code, status) for api, code, status in errors - NEVER_SENT} - described == set()
    assert {(code, status) for _, code, status in described} - {(code, status) for _, code, status in errors} == set()


def test_describes_every_header_and_parameter(document: Json) -> None:
    components = document["components"]
    described = {parameter["name"].lower() for parameter in components["parameters"].values()}
    described |= {scheme["name"] for scheme in components["securitySchemes"].values() if "name" in scheme}
    described |= {name.partition(".")[0].lower() for name in components["headers"]}
    modules = {path for pattern in HTTP_SOURCES for path in (ROOT / "cluster/durable_streams_cluster").glob(pattern)}
    used = {name for module in modules for name in used_names(module)}
    assert {"stream-next-offset", "etag", "offset"} <= used
    used |= {*requests.RANGE_PARAMETERS, *(name.decode() for name in h.SINGLE_VALUED)}
    used |= set(b", ".join([h.EXPOSED, h.ALLOWED]).decode().lower().split(", "))
    assert used - described - NOT_DESCRIBED == set()


def test_pages_of_other_origins_can_read_every_protocol_header(document: Json) -> None:
    described = {name.partition(".")[0].lower() for name in document["components"]["headers"]}
    protocol_headers = {name for name in described if name.startswith(("stream-", "producer-"))}
    assert protocol_headers - set(h.EXPOSED.decode().lower().split(", ")) == set()


def test_describes_the_body_and_the_signature_of_webhook_requests(document: Json) -> None:
    webhook = document["webhooks"]["receiveWake"]["post"]
    lease = SubscriptionLease(1, Wake("wake", 0))
    body = json.loads(schemas.encode_webhook("billing", "https://streams.test", lease, "token", [], lease_ttl_ms=8000))
    schema = webhook["requestBody"]["content"]["application/json"]["schema"]
    assert set(schema["properties"]) == set(body)
    assert set(schema["required"]) == set(body) - {"lease_ttl_ms"}
    assert webhook["parameters"] == [{"$ref": "#/components/parameters/Webhook-Signature"}]
    assert set(webhook["responses"]) == {"200", "default"}


def test_operation_ids_are_unique(document: Json) -> None:
    ids = [operation["operationId"] for operation in operations(document)]
    assert len(ids) == len(set(ids))


def test_operations_with_scopes_require_credentials(document: Json) -> None:
    stream = document["paths"]["/v1/stream/{path}"]
    assert stream["get"]["security"] == [{"token": []}, {"queryToken": []}, {"certificate": []}]
    assert stream["post"]["security"] == [{"token": []}, {"certificate": []}]
    assert stream["options"]["security"] == []


@pytest.mark.parametrize(
    ("settings", "url"),
    [({}, "https://app.test/my%20streams"), ({"public_url": "https://cdn.test/s"}, "https://cdn.test/s")],
)
async def test_mount_describes_its_url_and_only_what_it_serves(settings: dict[str, str], url: str) -> None:
    node = EmbeddedNode(None, **settings)
    transport = httpx.ASGITransport(Starlette(routes=[Mount("/my streams", node.asgi)]))
    async with node, httpx.AsyncClient(transport=transport, base_url="https://app.test/my%20streams") as client:
        document = (await client.get("/openapi.json")).json()
    assert document["servers"] == [{"url": url}]
    assert [tag["name"] for tag in document["tags"]] == [
        "Streams",
        "General",
        "Tokens",
        "Subscriptions",
        "Yjs",
        "Caller",
        "Admin",
    ]
    assert document["paths"]["/v1/stream/{path}"]["get"]["security"] == []


async def test_description_is_revalidated_and_yields_to_slow_readers(tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        http = deployment.http
        url = f"{deployment.urls['node']}/openapi.json"
        cached = {"if-none-match": (await http.head(url)).headers["etag"]}
        assert (await http.get(url, headers=cached)).status_code == 304
        assert (await http.get(url, headers={**cached, "host": "other.test"})).status_code == 200
        assert (await http.post(url)).status_code == 405
        deployment.apps["node"].budget.unsent_bytes += 1 << 40
        assert (await http.get(url)).status_code == 429
        deployment.apps["node"].budget.unsent_bytes -= 1 << 40
