"""Test harness: a node with the subscriptions feature, a simulated clock and a fake webhook."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

from durable_streams_client.types import ExchangeRequest, ExchangeResult, StreamGrant, WorkerAck
from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamInfo, StreamService
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL
from durable_streams_cluster.features.subscriptions.dispatcher import WebhookResponse
from durable_streams_cluster.features.subscriptions.interface import OnBehalfOf
from durable_streams_cluster.features.subscriptions.routes import JsonHandler, Operation, RoutedRequest, RouteMatch
from durable_streams_cluster.features.subscriptions.signing import Key, Keyring
from durable_streams_cluster.features.subscriptions.wiring import SubscriptionComponents
from durable_streams_cluster.streams.commands import Append, Create
from tests.support.feature_context import node_context
from tests.support.virtual_time_node import World, start_node

BASE_URL = "http://node.test/v1/stream"
WEBHOOK_URL = "https://worker.test/hook"
JSON = "application/json"


class _FakeSender:
    """Webhook sender that allows only ``WEBHOOK_URL`` and passes requests to the harness."""

    def __init__(self, node: SubscriptionNode) -> None:
        self.post = node.receive_webhook

    def is_allowed(self, url: str) -> bool:
        return url == WEBHOOK_URL

    def normalized_host(self, url: str) -> str:
        return "worker.test"


def make_request(
    operation: Operation, name: str = "sub", body: object = None, token: str = "", *, key: str = "", **principal: Any
) -> RoutedRequest:
    """Build a request. ``principal`` may contain ``scopes``, which default to all, and an ``owner``."""
    return RoutedRequest(
        route=RouteMatch(operation, name),
        body=json.dumps(body).encode() if body is not None else b"",
        principal=OnBehalfOf(principal.get("scopes", UNRESTRICTED_PRINCIPAL.scopes.texts), principal.get("owner")),
        worker_token=token,
        base_url=BASE_URL,
        idempotency_key=key,
    )


class SubscriptionNode:
    """A node with the subscriptions feature, and a fake webhook whose response the test controls."""

    def __init__(
        self,
        world: World,
        seed: int = 1,
        authenticator: Authenticator | None = None,
        router: StreamService | None = None,
        shards: ShardCalls | None = None,
    ) -> None:
        self.world = world
        self.streams = router or world.streams
        self.deliveries: list[tuple[str, dict[str, str], dict[str, Any]]] = []
        """URL, headers and decoded body of each request that the webhook received."""
        self.webhook_handler: Callable[[dict[str, Any]], Awaitable[WebhookResponse]] = respond_done
        self._request_ids = count(100 * seed)
        context = node_context(world, seed)
        context = replace(context, authenticator=authenticator, streams=self.streams, shards=shards or context.shards)
        components = SubscriptionComponents(context, _FakeSender(self))
        self.index = components.index
        self.api = components.api
        self.handler = JsonHandler(self.api)
        self.tasks = [
            asyncio.ensure_future(world.driver.supervisor.run(name, task)) for name, task in components.tasks.items()
        ]

    def stop(self) -> None:
        for task in self.tasks:
            task.cancel()

    async def receive_webhook(self, url: str, headers: dict[str, str], body: bytes) -> WebhookResponse:
        payload = json.loads(body)
        self.deliveries.append((url, headers, payload))
        return await self.webhook_handler(payload)

    async def request(
        self, operation: Any, name: str = "sub", body: Any = None, token: str = "", **principal: Any
    ) -> tuple[int, Any]:
        """Send a request as the HTTP routes would. An unlink sends one request for each of ``body["streams"]``."""
        request = make_request(operation, name, body, token, key=f"{next(self._request_ids)}", **principal)
        for stream in body["streams"] if operation == "unlink" else [""]:
            status, response = await self.handler.handle(replace(request, route=RouteMatch(operation, name, stream)))
            if status >= 300:
                break
        return status, json.loads(response) if response else None

    async def claim(self, worker: str = "Ada", name: str = "sub") -> Any:
        status, response = await self.request("claim", name, {"worker": worker})
        assert status == 200, response
        return response

    async def ack(self, grant: Any, *, done: bool = True, acks: Any = None, operation: str = "ack") -> Any:
        if acks is None:
            acks = [{"stream": stream["path"], "offset": stream["tail_offset"]} for stream in grant["streams"]]
        body = {"wake_id": grant["wake_id"], "generation": grant["generation"], "acks": acks, "done": done}
        token = grant.get("token") or grant["callback_token"]
        return await self.request(operation, body=body, token=token)

    async def write(self, path: str, *messages: int) -> None:
        """Create the stream if necessary, and append each message separately."""
        await self.streams.submit(Create(path, JSON, None, None, False, b"", None))
        for message in messages:
            await self.streams.submit(Append(path, JSON, b"%d" % message, False, None, None))

    async def wake_events(self, path: str = "wake") -> list[Any]:
        page = await self.streams.read(path, OffsetSentinel.START)
        assert isinstance(page, Page)
        return list(json.loads(page.content))

    async def signing_key(self) -> Key:
        """Return the key that currently signs worker tokens."""
        return await Keyring(self.streams, self.world.clock.wall_ms, Random(9).randbytes).current()

    async def tail(self, path: str) -> str:
        info = await self.streams.head(path)
        assert isinstance(info, StreamInfo)
        return str(info.next_offset)

    async def acked_offsets(self, name: str = "sub") -> dict[str, str]:
        _, response = await self.request("read", name)
        return {stream["path"]: stream["acked_offset"] for stream in response["streams"]}


class ScriptedWorker:
    """A client of the exchange that sends only what a test tells it to. ``held`` has its grants, by path."""

    def __init__(
        self, node: SubscriptionNode, name: str, subscription: str = "sub", principal: OnBehalfOf | None = None
    ) -> None:
        self._api = node.api
        self._subscription = subscription
        self._principal = principal or OnBehalfOf(UNRESTRICTED_PRINCIPAL.scopes.texts, None)
        self.request = ExchangeRequest(name, f"claim of {name}", 0)
        self.held: dict[str, StreamGrant] = {}

    async def exchange(self, *acks: WorkerAck, take: int = 0) -> ExchangeResult:
        """Return the streams of ``acks``, keep all others, and ask for ``take`` more."""
        for ack in acks:
            del self.held[ack.path]
        sequence = self.request.sequence + 1
        self.request = replace(self.request, sequence=sequence, acks=acks, keep=tuple(self.held), take=take)
        result = await self.send(self.request)
        self.held |= {grant.path: grant for grant in result.grants}
        return result

    async def send(self, request: ExchangeRequest) -> ExchangeResult:
        return await self._api.exchange(self._subscription, request, self._principal)

    async def take(self, count: int = 1) -> list[str]:
        return [grant.path for grant in (await self.exchange(take=count)).grants]

    async def finish(self, take: int = 0) -> ExchangeResult:
        """Acknowledge and return all streams."""
        return await self.exchange(*(WorkerAck(path, grant.tail) for path, grant in self.held.items()), take=take)


async def respond_done(_: dict[str, Any]) -> WebhookResponse:
    return WebhookResponse(200, b'{"done": true}')


async def respond_accepted(_: dict[str, Any]) -> WebhookResponse:
    return WebhookResponse(202, b"")


@asynccontextmanager
async def subscription_node() -> AsyncIterator[SubscriptionNode]:
    node = SubscriptionNode(await start_node())
    yield node
    node.stop()


def webhook_spec(**overrides: Any) -> dict[str, Any]:
    return {"type": "webhook", "pattern": "a/*", "webhook": {"url": WEBHOOK_URL}, **overrides}


def pull_spec(**overrides: Any) -> dict[str, Any]:
    return {"type": "pull-wake", "pattern": "a/*", "wake_stream": "wake", "lease_ttl_ms": 1000, **overrides}
