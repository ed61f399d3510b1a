"""Data-driven protocol tests: HTTP requests and responses against a real in-memory node with simulated time.

A command named after an HTTP method is a request. The command line is the request line, and the headers and body follow
it. The other commands are:

- ``begin NAME``, followed by a request: start the request and print its response so far.
- ``more NAME``: print the output of that request since the last time.
- ``leave NAME``: disconnect that request's client.
- ``together``, followed by requests separated by ``===``: deliver them to the node in the same step.
- ``wait SECONDS``: advance time.
- ``clock SECONDS``: make the wall clock jump.
- ``mount PREFIX``: mount the application at this prefix.
- ``public URL``: set the public URL.
- ``limit NAME NUMBER``: replace the node with an empty one that has this limit.
- ``drain``: drain the application.

Offsets are printed as on the wire. The headers common to all responses are checked but not printed.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.features.state.wiring import http_routes
from durable_streams_cluster.http_api.app import HttpApp
from tests.support import asgi
from tests.support.datadriven import Command, run_script, scripts
from tests.support.event_loops import VirtualTimeLoop
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import World, settle, start_node

pytestmark = pytest.mark.loop("virtual")

METHODS = {*["GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "PATCH", "BREW"]}


def build_app(world: World, public_url: str | None = None) -> HttpApp:
    routes = partial(http_routes, world.streams)
    return http_app(world.streams, world.limits, world.clock, world.metrics, public_url=public_url, extensions=[routes])


class ScriptRunner:
    """Runs the commands of one script, one at a time, against a node that lasts for the whole script."""

    def __init__(self, runner: asyncio.Runner, start: Callable[[Limits], Awaitable[World]]) -> None:
        self._runner = runner
        self._start = start
        self._limits = Limits()
        self._world: World = runner.run(self._start_node())
        self._root = ""
        self._open_requests: dict[str, tuple[asgi.Exchange, int]] = {}

    async def _start_node(self) -> World:
        world = await self._start(self._limits)
        world.app = build_app(world)
        return world

    def handle(self, command: Command) -> str:
        if command.name in METHODS:
            request = f"{command.name} {' '.join(command.words())}\n{command.input}"
            return self._runner.run(self._exchange(request))
        return self._runner.run(getattr(self, f"do_{command.name}")(command))

    async def _exchange(self, request: str) -> str:
        exchange = asgi.parse(request)
        exchange.start(self._world.app, self._root)
        await exchange.finish()
        return asgi.format_response(exchange)

    async def do_together(self, command: Command) -> str:
        exchanges = [asgi.parse(request) for request in command.input.split("\n===\n")]
        for exchange in exchanges:
            exchange.start(self._world.app, self._root)
        for exchange in exchanges:
            await exchange.finish()
        return "\n===\n".join(map(asgi.format_response, exchanges))

    async def do_begin(self, command: Command) -> str:
        name = command.word()
        exchange = asgi.parse(command.input)
        exchange.start(self._world.app, self._root)
        await settle()
        self._open_requests[name] = (exchange, len(exchange.response_chunks))
        output = asgi.format_response(exchange) if exchange.status else "pending"
        return output + "\nended" * exchange.done

    async def do_more(self, command: Command) -> str:
        """Return the body chunks sent since the last call, separated by ``===``, and whether the response ended."""
        name = command.word()
        await settle()
        exchange, printed_count = self._open_requests[name]
        self._open_requests[name] = (exchange, len(exchange.response_chunks))
        if exchange.header(b"content-type") != b"text/event-stream":
            return asgi.format_response(exchange) if exchange.ended else "ended" if exchange.done else "pending"
        chunks = [chunk.decode().removesuffix("\n\n") for chunk in exchange.response_chunks[printed_count:] if chunk]
        return "\n".join(["\n===\n".join(chunks), "ended" if exchange.done else "still open"]).lstrip()

    async def do_leave(self, command: Command) -> str:
        exchange, _ = self._open_requests[command.word()]
        exchange.disconnect()
        await settle()
        return "ended" if exchange.done else "still open"

    async def do_wait(self, command: Command) -> str:
        await asyncio.sleep(float(command.word()))
        await settle()
        return ""

    async def do_clock(self, command: Command) -> str:
        self._world.clock.wall_offset_ms += int(command.word()) * 1000
        return ""

    async def do_mount(self, command: Command) -> str:
        self._root = command.word("").rstrip("/")
        return ""

    async def do_public(self, command: Command) -> str:
        self._world.app = build_app(self._world, command.word())
        return ""

    async def do_limit(self, command: Command) -> str:
        self._limits = replace(self._limits, **{command.word(): int(command.word())})
        self._world = await self._start_node()
        return ""

    async def do_drain(self, _: Command) -> str:
        self._world.app.drain()
        await settle()
        return ""

    def end(self) -> None:
        """Disconnect all clients and assert that no live read remains open."""
        for exchange, _ in self._open_requests.values():
            exchange.disconnect()
        self._runner.run(settle())
        assert all(exchange.done for exchange, _ in self._open_requests.values())
        assert not any(self._world.metrics.live_readers.values())


@pytest.mark.parametrize("path", scripts(__file__, "*.http.txt"), ids=lambda path: path.name.partition(".")[0])
def test_http(path: Path, rewrite: bool) -> None:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        script_runner = ScriptRunner(runner, lambda limits: start_node(limits=limits))
        run_script(path, script_runner.handle, rewrite=rewrite)
        script_runner.end()


async def test_sse_cursor_is_stable_within_an_interval() -> None:
    """Readers of one stream reconnect with the same cursor, so caches can collapse their requests (PROTOCOL 10.1)."""
    world = await start_node()
    await asgi_request(world, "PUT /v1/stream/s\ncontent-type: text/plain\n\none")
    read = asgi.parse("GET /v1/stream/s?offset=-1&live=sse")
    read.start(world.app)
    await settle()
    await asgi_request(world, "POST /v1/stream/s\ncontent-type: text/plain\n\ntwo")
    await settle()
    read.disconnect()
    await read.finish()
    assert len(set(re.findall(rb'"streamCursor":"(\d+)"', read.body))) == 1


async def asgi_request(world: World, request: str) -> None:
    exchange = asgi.parse(request)
    exchange.start(world.app)
    await exchange.finish()
