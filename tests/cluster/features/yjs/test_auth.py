"""Tests of the scopes that document requests require, and that the base API cannot bypass them."""

import asyncio
from random import Random

import pytest

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.features.interface import NodeContext
from durable_streams_cluster.features.yjs.wiring import FEATURE
from tests.cluster.http_api.test_auth import Guarded
from tests.support import asgi
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, settle, simulate, started

DOC = "/v1/yjs/notes/docs/plan"


class Documents(Guarded):
    """An authenticated HTTP app that serves Yjs documents."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        context = NodeContext(
            config=Config.of({"in-memory": True}),
            streams=world.streams,
            group=world.driver.group,
            base_url=str,
            clock=world.clock,
            rng=Random(1),
            metrics=world.metrics,
            publish=lambda *_: None,
        )
        routes = FEATURE.on_node(context).http
        self.app = http_app(
            world.streams, world.limits, world.clock, world.metrics, authenticator=self.guard, extensions=routes
        )


@pytest.mark.parametrize(
    ("request_text", "operation"),
    [
        (f"PUT {DOC}", "create"),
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
def test_each_operation_takes_its_grant(request_text: str, operation: str) -> None:
    async def main() -> None:
        gateway = Documents(await started())
        assert (await gateway.ask(f"PUT {DOC}", "all:yjs/notes/")).status == 201
        answer = await gateway.ask(request_text)
        assert (answer.status, b"UNAUTHORIZED" in answer.body) == (401, request_text[:4] != "HEAD")
        others = "+".join({"read", "append", "create", "delete"} - {operation})
        for scope in (f"{operation}:yjs/other/", f"{operation}:plan", f"{others}:yjs/notes/"):
            answer = await gateway.ask(request_text, scope)
            assert answer.status == 403, (scope, asgi.shown(answer))
        answer = await gateway.ask(request_text, f"{operation}:yjs/notes/plan")
        assert answer.status is not None
        assert answer.status < 400, asgi.shown(answer)

    simulate(main)


def test_who_may_read_no_more_hears_no_more() -> None:
    async def main() -> None:
        gateway = Documents(await started())
        await gateway.ask(f"PUT {DOC}", "all:yjs/")
        listening = gateway.begin(f"GET {DOC}?awareness=default&offset=now&live=sse", "read:yjs/")
        await settle()
        assert (listening.status, listening.done) == (200, False)
        gateway.guard.judge_again()
        await asyncio.sleep(5)
        assert listening.done

    simulate(main)


def test_the_stream_of_a_document_is_no_stream_for_others() -> None:
    async def main() -> None:
        gateway = Documents(await started())
        assert (await gateway.ask(f"PUT {DOC}", "all:*")).status == 201
        for method in ("GET", "POST", "PUT", "DELETE"):
            answer = await gateway.ask(f"{method} /v1/stream/__ds/yjs/notes/plan", "all:*")
            assert answer.status in {400, 403, 404}, asgi.shown(answer)

    simulate(main)
