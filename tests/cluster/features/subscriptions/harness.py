"""Test harness: a node with the subscriptions feature, a simulated clock and a fake webhook."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

from durable_streams_client.types import OnBehalfOf
from durable_streams_cluster.api.interface import Described, From, Page
from durable_streams_cluster.auth.principal import ANYONE
from durable_streams_cluster.features.subscriptions.dispatcher import Answered
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, Operation, Route, RoutedRequest
from durable_streams_cluster.features.subscriptions.signing import Key, Keyring
from durable_streams_cluster.features.subscriptions.wiring import Subscribing
from durable_streams_cluster.streams.commands import Append, Create
from tests.support.virtual_time_node import World, simulate, started

URL = "http://node.test/v1/stream"
HOOK = "https://worker.test/hook"
JSON = "application/json"


class _Hook:
    """Webhook sender that allows only ``WEBHOOK_URL`` and passes requests to the harness."""

    def __init__(self, office: "Office") -> None:
        self.ask = office.ask_hook

    def may_ask(self, url: str) -> bool:
        return url == HOOK

    def host_of(self, url: str) -> str:
        return "worker.test"


def routed(
    operation: Operation, name: str = "sub", body: object = None, token: str = "", *, key: str = "", **principal: Any
) -> RoutedRequest:
    """Build a request. ``principal`` may contain ``scopes``, which default to all, and an ``owner``."""
    return RoutedRequest(
        route=Route(operation, name),
        body=json.dumps(body).encode() if body is not None else b"",
        principal=OnBehalfOf(principal.get("scopes", ANYONE.grants.texts), principal.get("owner")),
        worker_token=token,
        base_url=URL,
        idempotency_key=key,
    )


class Office:
    """A node with the subscriptions feature, and a fake webhook whose response the test controls."""

    def __init__(self, world: World, seed: int = 1) -> None:
        self.world = world
        self.hooks: list[tuple[str, dict[str, str], dict[str, Any]]] = []
        """URL, headers and decoded body of each request that the webhook received."""
        self.answer: Callable[[dict[str, Any]], Awaitable[Answered]] = done
        self._asked = count(100 * seed)
        given = _Hook(self), world.limits, world.clock, Random(seed), world.metrics
        subscribing = Subscribing(world.driver.group, world.streams, *given)
        self.subscribed, self.api = subscribing.subscribed, subscribing.api
        self.handler = JsonHandler(self.api, world.limits.max_path_bytes)
        self.running = [asyncio.ensure_future(chore()) for chore in subscribing.chores]

    def end(self) -> None:
        for each in self.running:
            each.cancel()

    async def ask_hook(self, url: str, headers: dict[str, str], body: bytes) -> Answered:
        told = json.loads(body)
        self.hooks.append((url, headers, told))
        return await self.answer(told)

    async def ask(
        self, operation: Any, name: str = "sub", body: Any = None, token: str = "", **principal: Any
    ) -> tuple[int, Any]:
        """Send a request as the HTTP routes would. An unlink sends one request for each of ``body["streams"]``."""
        request = routed(operation, name, body, token, key=f"{next(self._asked)}", **principal)
        for stream in body["streams"] if operation == "unlink" else [""]:
            status, response = await self.handler.handle(replace(request, route=Route(operation, name, stream)))
            if status >= 300:
                break
        return status, json.loads(response) if response else None

    async def claim(self, worker: str = "Ada", name: str = "sub") -> Any:
        status, told = await self.ask("claim", name, {"worker": worker})
        assert status == 200, told
        return told

    async def report(self, claimed: Any, *, done: bool = True, acks: Any = None, operation: str = "ack") -> Any:
        if acks is None:
            acks = [{"stream": each["path"], "offset": each["tail_offset"]} for each in claimed["streams"]]
        given = {"wake_id": claimed["wake_id"], "generation": claimed["generation"], "acks": acks, "done": done}
        token = claimed.get("token") or claimed["callback_token"]
        return await self.ask(operation, body=given, token=token)

    async def write(self, path: str, *messages: int) -> None:
        """Create the stream if necessary, and append each message separately."""
        await self.world.streams.create(Create(path, JSON, None, None, False, b"", None))
        for each in messages:
            await self.world.streams.append(Append(path, JSON, b"%d" % each, False, None, None))

    async def events(self, path: str = "wake") -> list[Any]:
        page = await self.world.streams.read(path, From.START)
        assert isinstance(page, Page)
        return list(json.loads(page.content))

    async def key(self) -> Key:
        """Return the key that currently signs worker tokens."""
        return await Keyring(self.world.streams, self.world.clock.wall_ms, Random(9).randbytes).current()

    async def tail(self, path: str) -> str:
        found = await self.world.streams.head(path)
        assert isinstance(found, Described)
        return str(found.next_offset)

    async def acked(self, name: str = "sub") -> dict[str, str]:
        _, told = await self.ask("read", name)
        return {each["path"]: each["acked_offset"] for each in told["streams"]}


async def done(_: dict[str, Any]) -> Answered:
    return Answered(200, b'{"done": true}')


async def taken(_: dict[str, Any]) -> Answered:
    return Answered(202, b"")


def play(main: Callable[[Office], Awaitable[None]]) -> None:
    async def run() -> None:
        office = Office(await started())
        await main(office)
        office.end()

    simulate(run)


def webhook(**more: Any) -> dict[str, Any]:
    return {"type": "webhook", "pattern": "a/*", "webhook": {"url": HOOK}, **more}


def pull(**more: Any) -> dict[str, Any]:
    return {"type": "pull-wake", "pattern": "a/*", "wake_stream": "wake", "lease_ttl_ms": 1000, **more}
