"""Tests that a standalone gateway's HTTP responses are byte-for-byte identical to a node's."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar, cast

import pytest

from durable_streams_cluster.common.limits import Limits
from tests.cluster.gateway.fake_channel import Gateway
from tests.cluster.http_api import test_protocol_scripts
from tests.regression.http_helpers import ask
from tests.support import asgi
from tests.support.datadriven import run_script, scripts
from tests.support.virtual_time_node import JumpingLoop, World, simulate, started

T = TypeVar("T")
SCRIPTS = scripts(test_protocol_scripts.__file__, "*.http.txt")


class Behind(World):
    """A test world whose HTTP application belongs to a gateway in front of the node."""

    gateway: Gateway


async def behind_a_gateway(limits: Limits) -> Behind:
    world = cast("Behind", await started(limits=limits))
    gateway = world.gateway = Gateway(world)
    world.app, world.metrics = gateway.app, gateway.metrics
    return world


async def both(script: Callable[[World], Awaitable[T]]) -> tuple[T, T]:
    """Run a script against a node and against a gateway, and return both results."""
    world = await behind_a_gateway(Limits())
    try:
        return await script(await started()), await script(world)
    finally:
        await world.gateway.aclose()


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.name.partition(".")[0])
def test_http(path: Path) -> None:
    """A node's protocol scripts pass unchanged against a gateway."""
    with asyncio.Runner(loop_factory=JumpingLoop) as runner:
        begun: list[Behind] = []

        async def start(limits: Limits) -> World:
            world = await behind_a_gateway(limits)
            world.streams = world.gateway.streams  # type: ignore[assignment]
            begun.append(world)
            return world

        client = test_protocol_scripts.Client(runner, start)
        run_script(path, client.handle)
        client.end()
        for each in begun:
            runner.run(each.gateway.aclose())


@pytest.mark.parametrize("content_type", ["text/plain", "application/json"])
@pytest.mark.parametrize("source", ["existing", "missing", "deleted"])
@pytest.mark.parametrize("type_header", ["", "content-type: application/json", "content-type: text/plain"])
def test_a_fork_with_a_body(source: str, content_type: str, type_header: str) -> None:
    """The body's content type comes from the source stream, which may not exist."""

    async def told(world: World) -> str:
        if source != "missing":
            await ask(world, f"PUT /v1/stream/source\ncontent-type: {content_type}\n\n[1]")
        if source == "deleted":
            await ask(world, "PUT /v1/stream/other\nstream-forked-from: /v1/stream/source\n\n")
            await ask(world, "DELETE /v1/stream/source")
        headers = "\n".join(filter(None, ["stream-forked-from: /v1/stream/source", type_header]))
        made = await ask(world, f"PUT /v1/stream/fork\n{headers}\n\n[2, 3]")
        read = await ask(world, "GET /v1/stream/fork?offset=-1")
        return f"{asgi.shown(made)}\n{asgi.shown(read)}"

    async def main() -> None:
        direct, through = await both(told)
        assert through == direct

    simulate(main)
