"""Schemathesis checks ``/openapi.json`` against live servers. Every run generates the same requests."""

import contextlib
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest

from tests.cluster.server.access_harness import running_deployment
from tests.cluster.server.test_access_table import HTTP, find_violations
from tests.cluster.server.test_openapi import NOT_DESCRIBED, Json
from tests.support.server_process import LOOPBACK, running_server

pytestmark = pytest.mark.nightly(part="openapi")

TOKEN = "a-token-for-these-tests"
PROXY_SECRET = "a-secret-for-these-tests"
TIMEOUT_S = 600
CONFIG = Path(__file__).with_name("schemathesis.toml")
UNDESCRIBED_HEADERS = NOT_DESCRIBED | {"cache-control", "vary", "server"}


class Upstream(BaseHTTPRequestHandler):
    def respond(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.send_response(200)
        self.send_header("content-type", "text/plain")
        self.end_headers()
        self.wfile.write(b"response")

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = respond  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def running_upstream() -> Iterator[str]:
    with ThreadingHTTPServer((LOOPBACK, 0), Upstream) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{LOOPBACK}:{server.server_port}"
        finally:
            server.shutdown()


def create_resources(client: httpx.Client, upstream: str) -> str:
    """Create what ``schemathesis.toml`` refers to, and return the ID of the recording."""
    subscription = {"type": "pull-wake", "streams": ["json"], "wake_stream": "wakes"}
    client.put("/v1/stream/wakes", json=[]).raise_for_status()
    client.put("/v1/stream/json", json=[1, 2, 3]).raise_for_status()
    client.put("/v1/stream/__ds/subscriptions/workers", json=subscription).raise_for_status()
    client.put("/v1/yjs/notes/docs/plan").raise_for_status()
    recording = client.post("/v1/proxy", headers={"upstream-url": upstream, "upstream-method": "GET"})
    return httpx.URL(recording.raise_for_status().headers["location"]).path.rpartition("/")[2]


@pytest.mark.parametrize("authentication", ["off", "on"])
def test_generated_requests_get_described_responses(authentication: str, tmp_path: Path) -> None:
    from openapi_spec_validator import OpenAPIV31SpecValidator

    settings = {"sse_lifetime": "50ms", "long_poll_timeout": "50ms", "proxy_secret": PROXY_SECRET}
    credential = PROXY_SECRET
    if authentication == "on":
        digest = sha256(TOKEN.encode()).hexdigest()
        (tmp_path / "auth.toml").write_text(
            f'[[token]]\nname = "t"\nsha256 = "{digest}"\nallow = ["all:*", "proxy", "admin"]'
        )
        settings["auth_file"] = str(tmp_path / "auth.toml")
        credential = TOKEN
    with (
        running_upstream() as upstream,
        running_server(folder=tmp_path, proxy_allow=upstream, proxy_routes=f"model={upstream}", **settings) as server,
        httpx.Client(
            base_url=server.url, headers={"authorization": f"Bearer {credential}"}, timeout=TIMEOUT_S, trust_env=False
        ) as client,
    ):
        OpenAPIV31SpecValidator(client.get("/openapi.json").json()).validate()
        variables = {"CREDENTIAL": credential, "UPSTREAM": upstream, "RECORDING": create_resources(client, upstream)}
        command = [Path(sys.executable).with_name("schemathesis"), "--config-file", CONFIG, "run", "--no-color"]
        result = subprocess.run(
            [*command, f"{server.url}/openapi.json"],
            cwd=tmp_path,
            env=os.environ | variables | {"PYTHONHASHSEED": "0"},
            timeout=TIMEOUT_S,
            check=False,
        )
    assert result.returncode == 0


def match_path(document: Json, path: str) -> tuple[str, dict[str, str]]:
    """Return the most specific path template that matches, and the values of its variables."""
    for template in sorted(document["paths"], key=lambda each: (each != path, -len(each))):
        if match := re.fullmatch(re.sub("{(.*?)}", r"(?P<\1>.*)", template), path):
            return template, {name: value or "empty" for name, value in match.groupdict().items()}
    raise AssertionError(f"{path} is not described")


def find_undescribed_headers(document: Json, operation: Json, response: httpx.Response) -> set[str]:
    described = operation["responses"].get(str(response.status_code)) or operation["responses"]["default"]
    if "$ref" in described:
        described = document["components"]["responses"][described["$ref"].rpartition("/")[2]]
    names = {name for name in response.headers if not name.startswith("access-control-")}
    return names - {name.lower() for name in described.get("headers", ())} - UNDESCRIBED_HEADERS


@pytest.mark.parametrize("server", ["node", "gateway"])
async def test_responses_of_every_route_are_described(server: str, tmp_path: Path) -> None:
    """Generated requests cannot forge worker tokens or signatures, or reach a quota. The access table's requests do."""
    import schemathesis
    from schemathesis.specs.openapi import checks

    responses: list[httpx.Response] = []

    async def record(response: httpx.Response) -> None:
        responses.append(response)

    async with running_deployment(tmp_path) as deployment:
        document = (await deployment.http.get(f"{deployment.urls[server]}/openapi.json")).json()
        deployment.http.event_hooks["response"].append(record)
        assert await find_violations(deployment, server, HTTP) == []

    schema = schemathesis.openapi.from_dict(document)
    conformance = [
        checks.status_code_conformance,
        checks.content_type_conformance,
        checks.response_headers_conformance,
        checks.response_schema_conformance,
    ]
    undescribed = set()
    successful_routes = set()
    for response in responses:
        template, variables = match_path(document, response.url.path)
        method = response.request.method.lower()
        operation = document["paths"][template][method]
        names = find_undescribed_headers(document, operation, response)
        undescribed |= {(operation["operationId"], response.status_code, name) for name in names}
        successful_routes.update(operation["x-routes"] if response.is_success else ())
        with contextlib.suppress(httpx.ResponseNotRead):  # An SSE read, or a body that the server aborted.
            schema[template][method].Case(path_parameters=variables).validate_response(response, checks=conformance)
    assert undescribed == set()
    # A node without peers cannot transfer leadership.
    assert successful_routes == set(deployment.apps[server].route_names) - {"admin.transfer_leadership"}
