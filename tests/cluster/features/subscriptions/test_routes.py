"""Which request of HTTP asks subscriptions for what, and what comes back."""

import json
from functools import partial
from random import Random

import pytest

from durable_streams_cluster.api.interface import Control, Controlled
from durable_streams_cluster.auth.principal import ANYONE
from durable_streams_cluster.features.subscriptions.wiring import http_routes
from tests.support.asgi import Exchange
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, simulate, started

AT = "/v1/stream/__ds/subscriptions"


class Controls:
    """Keeps what it is asked."""

    def __init__(self, answer: Controlled) -> None:
        self.asked: list[Control] = []
        self._answer = answer

    async def control(self, asked: Control) -> Controlled:
        self.asked.append(asked)
        return self._answer


HEADERS = [(b"host", b"node.test"), (b"authorization", b"Bearer token")]


def play(method: str, path: str, answer: Controlled | None = None) -> tuple[Controls, Exchange]:
    async def main() -> tuple[Controls, Exchange]:
        world: World = await started()
        controls = Controls(answer or Controlled(200, b"{}"))
        routes = partial(http_routes, controls, Random(1))
        world.app = http_app(world.streams, world.limits, world.clock, world.metrics, extensions=[routes])
        made = Exchange(method, path.encode(), HEADERS, [b"{}"])
        made.begin(world.app)
        await made.finish()
        return controls, made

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
        ("POST", "/a/ack", "report", "a"),
        ("POST", "/a/callback", "report", "a"),
        ("POST", "/a/release", "release", "a"),
    ],
)
def test_what_is_asked_for(method: str, path: str, operation: str, name: str) -> None:
    controls, _ = play(method, AT + path)
    (asked,) = controls.asked
    assert (asked.operation, asked.subscription, asked.url) == (operation, name, "http://node.test/v1/stream")
    assert asked.body == (b'{"streams": ["x/y/z"]}' if operation == "unlink" else b"{}")
    is_workers = operation in ("report", "release")
    assert (asked.token, asked.may) == (("token", ()) if is_workers else ("", ANYONE.grants.texts))


def test_keys_may_be_kept_for_a_while() -> None:
    controls, answer = play("GET", "/v1/stream/__ds/jwks.json", Controlled(200, b'{"keys": []}'))
    assert controls.asked[0].operation == "keys"
    assert (b"content-type", b"application/jwk-set+json") in answer.answered
    assert (b"cache-control", b"public, max-age=300") in answer.answered


def test_nothing_has_no_type() -> None:
    _, answer = play("DELETE", f"{AT}/a", Controlled(204, b""))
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
    controls, answer = play(method, path)
    assert (answer.status, json.loads(answer.body)["error"]["code"], controls.asked) == (status, code, [])
