"""Tests of the HTTP routing and response headers of the subscription API."""

import json
from functools import partial
from random import Random
from unittest.mock import AsyncMock

import pytest

from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, RoutedRequest
from durable_streams_cluster.features.subscriptions.wiring import http_routes
from tests.support.asgi import Exchange
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, simulate, start_node

SUBSCRIPTIONS_PATH = "/v1/stream/__ds/subscriptions"


class RecordingHandler(JsonHandler):
    """Records requests and returns a fixed response."""

    def __init__(self, response: tuple[int, bytes]) -> None:
        self.requests: list[RoutedRequest] = []
        self._response = response
        self.api = AsyncMock()

    async def handle(self, request: RoutedRequest) -> tuple[int, bytes]:
        self.requests.append(request)
        return self._response


HEADERS = [(b"host", b"node.test"), (b"authorization", b"Bearer token")]


def send_request(
    method: str, path: str, response: tuple[int, bytes] = (200, b"{}")
) -> tuple[RecordingHandler, Exchange]:
    async def main() -> tuple[RecordingHandler, Exchange]:
        world: World = await start_node()
        handler = RecordingHandler(response)
        routes = partial(http_routes, handler, Random(1))
        world.app = http_app(world.streams, world.limits, world.clock, world.metrics, extensions=[routes])
        exchange = Exchange(method, path.encode(), HEADERS, [b"{}"])
        exchange.start(world.app)
        await exchange.finish()
        return handler, exchange

    return simulate(main)


@pytest.mark.parametrize(
    ("method", "path", "operation", "name"),
    [
        ("GET", "", "list", ""),
        ("PUT", "/a%2Fb", "create", "a/b"),
        ("GET", "/a", "read", "a"),
        ("HEAD", "/a", "read", "a"),
        ("DELETE", "/a", "delete", "a"),
        ("POST", "/a/streams", "link", "a"),
        ("DELETE", "/a/streams/x%2Fy/z", "unlink", "a"),
        ("POST", "/a/claim", "claim", "a"),
        ("POST", "/a/ack", "ack", "a"),
        ("POST", "/a/callback", "ack", "a"),
        ("POST", "/a/release", "release", "a"),
    ],
)
def test_routes_request_to_operation(method: str, path: str, operation: str, name: str) -> None:
    handler, _ = send_request(method, SUBSCRIPTIONS_PATH + path)
    (request,) = handler.requests
    assert (request.route.operation, request.route.name, request.base_url) == (
        operation,
        name,
        "http://node.test/v1/stream",
    )
    assert (request.body, request.route.stream) == (b"{}", "x/y/z" if operation == "unlink" else "")
    is_worker_operation = operation in ("ack", "release")
    assert (request.worker_token, request.principal.scopes) == (
        ("token", ()) if is_worker_operation else ("", UNRESTRICTED_PRINCIPAL.scopes.texts)
    )


@pytest.mark.parametrize("path", ["", "/a"])
@pytest.mark.parametrize(("query", "is_brief"), [("", False), ("?brief=false", False), ("?brief=true", True)])
def test_decodes_brief(path: str, query: str, is_brief: bool) -> None:
    handler, _ = send_request("GET", SUBSCRIPTIONS_PATH + path + query)
    assert handler.requests[0].is_brief is is_brief


@pytest.mark.parametrize("path", ["", "/a"])
@pytest.mark.parametrize("value", ["", "1", "null"])
def test_rejects_invalid_brief(path: str, value: str) -> None:
    handler, response = send_request("GET", f"{SUBSCRIPTIONS_PATH}{path}?brief={value}")
    assert (response.status, handler.requests) == (400, [])
    assert b"must be true or false" in response.body


def test_jwks_is_cacheable() -> None:
    handler, response = send_request("GET", "/v1/stream/__ds/jwks.json", (200, b'{"keys": []}'))
    assert handler.requests[0].route.operation == "keys"
    assert (b"content-type", b"application/jwk-set+json") in response.response_headers
    assert (b"cache-control", b"public, max-age=300") in response.response_headers


def test_empty_response_has_no_content_type() -> None:
    _, response = send_request("DELETE", f"{SUBSCRIPTIONS_PATH}/a", (204, b""))
    assert (response.status, response.body, b"content-type" in dict(response.response_headers)) == (204, b"", False)


@pytest.mark.parametrize(
    ("method", "path", "status", "code"),
    [
        ("PATCH", f"{SUBSCRIPTIONS_PATH}/a", 405, "METHOD_NOT_ALLOWED"),
        ("GET", f"{SUBSCRIPTIONS_PATH}/a/claim", 405, "METHOD_NOT_ALLOWED"),
        ("DELETE", f"{SUBSCRIPTIONS_PATH}/%FF", 400, "bad_request"),
        ("GET", f"{SUBSCRIPTIONS_PATH}/a/other", 404, "NOT_FOUND"),
        ("PUT", "/v1/stream/__ds/yjs/x", 404, "NOT_FOUND"),
        ("GET", "/v1/stream/__ds/jwks.json/x", 404, "NOT_FOUND"),
    ],
)
def test_rejects_unknown_path_or_method(method: str, path: str, status: int, code: str) -> None:
    handler, response = send_request(method, path)
    assert (response.status, json.loads(response.body)["error"]["code"], handler.requests) == (status, code, [])
