"""Tests that a standalone gateway's HTTP responses are byte-for-byte identical to a node's."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import cast

import pytest

from durable_streams_cluster.common.limits import Limits
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.http_api import test_protocol_scripts
from tests.regression.http_helpers import send_request
from tests.support import asgi
from tests.support.datadriven import run_script, scripts
from tests.support.event_loops import VirtualTimeLoop
from tests.support.virtual_time_node import World, start_node

pytestmark = pytest.mark.loop("virtual")

SCRIPTS = scripts(test_protocol_scripts.__file__, "*.http.txt")


class GatewayWorld(World):
    """A test world whose HTTP application belongs to a gateway in front of the node."""

    gateway: GatewayFixture


async def start_gateway_world(limits: Limits) -> GatewayWorld:
    world = cast("GatewayWorld", await start_node(limits=limits))
    gateway = world.gateway = GatewayFixture(world)
    world.app = gateway.app
    world.metrics = gateway.metrics
    return world


async def run_on_node_and_gateway[T](script: Callable[[World], Awaitable[T]]) -> tuple[T, T]:
    """Run a script against a node and against a gateway, and return both results."""
    world = await start_gateway_world(Limits())
    try:
        return await script(await start_node()), await script(world)
    finally:
        await world.gateway.aclose()


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.name.partition(".")[0])
def test_protocol_script_passes_through_gateway(path: Path) -> None:
    """A node's protocol scripts pass unchanged against a gateway."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        worlds: list[GatewayWorld] = []

        async def start(limits: Limits) -> World:
            world = await start_gateway_world(limits)
            world.streams = world.gateway.streams  # type: ignore[assignment]
            worlds.append(world)
            return world

        client = test_protocol_scripts.ScriptRunner(runner, start)
        run_script(path, client.handle)
        client.end()
        for gateway_world in worlds:
            runner.run(gateway_world.gateway.aclose())


@pytest.mark.parametrize("content_type", ["text/plain", "application/json"])
@pytest.mark.parametrize("source", ["existing", "missing", "deleted"])
@pytest.mark.parametrize("type_header", ["", "content-type: application/json", "content-type: text/plain"])
async def test_fork_with_body_matches_node_response(source: str, content_type: str, type_header: str) -> None:
    """The body's content type comes from the source stream, which may not exist."""

    async def create_and_read_fork(world: World) -> str:
        if source != "missing":
            await send_request(world, f"PUT /v1/stream/source\ncontent-type: {content_type}\n\n[1]")
        if source == "deleted":
            await send_request(world, "PUT /v1/stream/other\nstream-forked-from: /v1/stream/source\n\n")
            await send_request(world, "DELETE /v1/stream/source")
        headers = "\n".join(filter(None, ["stream-forked-from: /v1/stream/source", type_header]))
        created = await send_request(world, f"PUT /v1/stream/fork\n{headers}\n\n[2, 3]")
        read = await send_request(world, "GET /v1/stream/fork?offset=-1")
        return f"{asgi.format_response(created)}\n{asgi.format_response(read)}"

    direct, via_gateway = await run_on_node_and_gateway(create_and_read_fork)
    assert via_gateway == direct
