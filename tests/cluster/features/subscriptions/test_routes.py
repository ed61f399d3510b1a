"""Tests of the HTTP routing and response headers of the subscription API."""

import json
from functools import partial
from random import Random

import pytest

from durable_streams_cluster.auth.principal import ANYONE
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, RoutedRequest
from durable_streams_cluster.features.subscriptions.wiring import http_routes
from tests.support.asgi import Exchange
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, simulate, started

AT = "/v1/stream/__ds/subscriptions"


class RecordingHandler(JsonHandler):
    """Records requests and returns a fixed response."""

    def __init__(self, answer: tuple[int, bytes]) -> None:
        self.asked: list[RoutedRequest] = []
        self._answer = answer

    async def handle(self, request: RoutedRequest) -> tuple[int, bytes]:
        self.asked.append(request)
        return self._answer


HEADERS = [(b"host", b"node.test"), (b"authorization", b"Bearer token")]


def play(method: str, path: str, answer: tuple[int, bytes] = (200, b"{}")) -> tuple[RecordingHandler, Exchange]:
    async def main() -> tuple[RecordingHandler, Exchange]:
        world: World = await started()
        handler = RecordingHandler(answer)
        routes = partial(http_routes, handler, Random(1))
        world.app = http_app(world.streams, world.limits, world.clock, world.metrics, extensions=[routes])
        made = Exchange(method, path.encode(), HEADERS, [b"{}"])
        made.begin(world.app)
        await made.finish()
        return handler, made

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
def test_what_is_asked_for(method: str, path: str, operation: str, name: str) -> None:
    handler, _ = play(method, AT + path)
    (asked,) = handler.asked
    assert (asked.route.operation, asked.route.name, asked.base_url) == (operation, name, "http://node.test/v1/stream")
    assert (asked.body, asked.route.stream) == (b"{}", "x/y/z" if operation == "unlink" else "")
    is_workers = operation in ("ack", "release")
    assert (asked.worker_token, asked.principal.scopes) == (("token", ()) if is_workers else ("", ANYONE.grants.texts))


def test_keys_may_be_kept_for_a_while() -> None:
    handler, answer = play("GET", "/v1/stream/__ds/jwks.json", (200, b'{"keys": []}'))
    assert handler.asked[0].route.operation == "keys"
    assert (b"content-type", b"application/jwk-set+json") in answer.answered
    assert (b"cache-control", b"public, max-age=300") in answer.answered


def test_nothing_has_no_type() -> None:
    _, answer = play("DELETE", f"{AT}/a", (204, b""))
    assert (answer.status, answer.body, b"content-type" in dict(answer.answered)) == (204, b"", False)


@pytest.mark.parametrize(
    ("method", "path", "status", "code"),
    [
        ("PATCH", f"{AT}/a", 405, "METHOD_NOT_ALLOWED"),
        ("GET", f"{AT}/a/claim", 405, "METHOD_NOT_ALLOWED"),
        ("GET", f"{AT}/a/other", 404, "NOT_FOUND"),
        ("PUT", "/v1/stream/__ds/yjs/x", 404, "NOT_FOUND"),
        ("GET", "/v1/stream/__ds/jwks.json/x", 404, "NOT_FOUND"),
    ],
)
def test_what_is_not_there(method: str, path: str, status: int, code: str) -> None:
    handler, answer = play(method, path)
    assert (answer.status, json.loads(answer.body)["error"]["code"], handler.asked) == (status, code, [])
