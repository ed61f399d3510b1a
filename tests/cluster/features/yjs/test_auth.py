"""Tests of the scopes that document requests require, and that the base API cannot bypass them."""

import asyncio

import pytest

from durable_streams_cluster.auth.jwt_verifier import LEEWAY_S
from durable_streams_cluster.features.yjs.wiring import FEATURE
from tests.cluster.http_api.test_auth import AuthenticatedApp
from tests.support import asgi
from tests.support.feature_context import node_context
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")

DOC = "/v1/yjs/notes/docs/plan"


class AuthenticatedYjsApp(AuthenticatedApp):
    """An authenticated HTTP app that serves Yjs documents."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        routes = FEATURE.on_node(node_context(world)).http
        self.app = http_app(
            world.streams, world.limits, world.clock, world.metrics, authenticator=self.authenticator, extensions=routes
        )


@pytest.mark.parametrize(
    ("request_text", "operation"),
    [
        (f"PUT {DOC}2", "create"),
        (f"GET {DOC}?offset=-1", "read"),
        (f"GET {DOC}?offset=snapshot", "read"),
        (f"HEAD {DOC}", "read"),
        (f"POST {DOC}\n\n\\x02\\0\\0", "append"),
        (f"GET {DOC}?awareness=default&offset=now", "read"),
        (f"POST {DOC}?awareness=default\n\nme", "read"),
        (f"PUT {DOC}?awareness=more", "create"),
        (f"DELETE {DOC}?awareness=default", "delete"),
        (f"DELETE {DOC}", "delete"),
    ],
)
async def test_operation_requires_its_scope(request_text: str, operation: str) -> None:
    gateway = AuthenticatedYjsApp(await start_node())
    assert (await gateway.request(f"PUT {DOC}", "all:yjs/notes/")).status == 201
    response = await gateway.request(request_text)
    assert (response.status, b"UNAUTHORIZED" in response.body) == (401, request_text[:4] != "HEAD")
    other_operations = "+".join({"read", "append", "create", "delete"} - {operation})
    for scope in (f"{operation}:yjs/other/", f"{operation}:plan", f"{other_operations}:yjs/notes/"):
        response = await gateway.request(request_text, scope)
        assert response.status == 403, (scope, asgi.format_response(response))
    response = await gateway.request(request_text, f"{operation}:yjs/notes/plan {operation}:yjs/notes/plan2")
    assert response.status is not None
    assert response.status < 400, asgi.format_response(response)


async def test_reauthentication_ends_awareness_read() -> None:
    gateway = AuthenticatedYjsApp(await start_node())
    await gateway.request(f"PUT {DOC}", "all:yjs/")
    sse_read = gateway.begin(f"GET {DOC}?awareness=default&offset=now&live=sse", "read:yjs/")
    await settle()
    assert (sse_read.status, sse_read.done) == (200, False)
    gateway.authenticator.invalidate_principals()
    await asyncio.sleep(5)
    assert sse_read.done


@pytest.mark.parametrize("query", ["offset=now&live=sse", "awareness=default&offset=now&live=sse"])
async def test_token_expiry_ends_live_read(query: str) -> None:
    gateway = AuthenticatedYjsApp(await start_node())
    await gateway.request(f"PUT {DOC}", "all:yjs/")
    sse_read = gateway.begin(f"GET {DOC}?{query}", "read:yjs/", exp=gateway.world.clock.wall_ms() // 1000)
    await asyncio.sleep(LEEWAY_S + 1)
    assert (sse_read.status, sse_read.done) == (200, True)


async def test_document_stream_is_not_accessible_through_base_api() -> None:
    gateway = AuthenticatedYjsApp(await start_node())
    assert (await gateway.request(f"PUT {DOC}", "all:*")).status == 201
    for method in ("GET", "POST", "PUT", "DELETE"):
        response = await gateway.request(f"{method} /v1/stream/__ds/yjs/notes/plan", "all:*")
        assert response.status in {400, 403, 404}, asgi.format_response(response)
