"""Authentication, authorization and rate limits of the HTTP API."""

import json
from collections.abc import Mapping
from typing import Any

import pytest

from durable_streams_cluster.auth.authenticator import Authenticator
from durable_streams_cluster.auth.jwks import JwksCache
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.scopes import OPERATIONS
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from tests.cluster.auth.factories import POLICY, SIGNING_KEY, mint_token
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import WALL_START_MS, World, append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

TOKEN_EXPIRY_S = WALL_START_MS // 1000 + 3600


async def fail_fetch(_: str) -> bytes:
    raise OSError("this test must not fetch a JWKS")


class AuthenticatedApp:
    """An HTTP application with authentication enabled, backed by a single node."""

    def __init__(self, world: World, policy: str = POLICY) -> None:
        self.world = world
        self.authenticator = Authenticator(
            parse(policy), JwksCache(fail_fetch, world.clock), world.clock, Supervisor(Metrics())
        )
        world.enforce_quotas(self.authenticator)
        self.app = http_app(world.streams, world.limits, world.clock, Metrics(), authenticator=self.authenticator)

    def begin(self, request: str, scope: str | None = None, **claims: object) -> Exchange:
        """Start a request with a token for ``scope``, or without a token if ``scope`` is None."""
        exchange = asgi.parse(request)
        if scope is not None:
            exchange.headers.append((b"authorization", f"Bearer {token(scope, **claims)}".encode()))
        exchange.start(self.app)
        return exchange

    async def request(self, request: str, scope: str | None = None, **claims: object) -> Exchange:
        exchange = self.begin(request, scope, **claims)
        await exchange.finish()
        return exchange


def token(scope: str, **claims: object) -> str:
    return mint_token(scope, **{"exp": TOKEN_EXPIRY_S, **claims})


async def start_authenticated_app(policy: str = POLICY) -> AuthenticatedApp:
    server = AuthenticatedApp(await start_node(), policy)
    await server.world.streams.submit(create("chats/1"))
    await server.world.streams.submit(append("chats/1"))
    return server


TEXT = "\ncontent-type: text/plain\n\nx"
REQUESTS = {
    "PUT /v1/stream/chats/2" + TEXT: "create:chats/2",
    "PUT /v1/stream/chats/3\nstream-forked-from: /v1/stream/chats/1\n\n": "create:chats/3 read:chats/1",
    "POST /v1/stream/chats/1" + TEXT: "append:chats/1",
    "GET /v1/stream/chats/1\n\n": "read:chats/1",
    "GET /v1/stream/chats/1?offset=-1&live=long-poll\n\n": "read:chats/1",
    "HEAD /v1/stream/chats/1\n\n": "read:chats/1",
    "GET /v1/stream/?prefix=chats/\n\n": "list:chats/",
    "DELETE /v1/stream/chats/1\n\n": "delete:chats/1",
}


@pytest.mark.parametrize("request_", REQUESTS)
async def test_each_request_requires_its_scopes(request_: str) -> None:
    server = await start_authenticated_app()
    required_scopes = REQUESTS[request_].split(" ")
    anonymous = await server.request(request_)
    assert anonymous.status == 401
    assert dict(anonymous.response_headers)[b"www-authenticate"] == b'Bearer realm="durable-streams"'
    other_scopes = [f"{operation}:*" for operation in OPERATIONS if operation not in REQUESTS[request_]]
    for insufficient_scopes in (required_scopes[:-1], [*required_scopes[1:], *other_scopes]):
        forbidden = await server.request(request_, " ".join(insufficient_scopes) or "read:another")
        assert forbidden.status == 403
        assert b"insufficient_scope" in dict(forbidden.response_headers)[b"www-authenticate"]
    allowed = await server.request(request_, " ".join(required_scopes))
    assert allowed.status in (200, 201, 204)


async def test_hides_stream_existence_from_unauthorized_clients() -> None:
    server = await start_authenticated_app()
    for scope in (None, "read:mine/"):
        for method in ("GET", "HEAD", "DELETE", "POST"):
            existing, missing = [
                await server.request(f"{method} /v1/stream/{path}" + TEXT, scope) for path in ("chats/1", "chats/9")
            ]
            assert existing.status == missing.status
            assert existing.body.replace(b"chats/1", b"chats/9") == missing.body


async def test_preflight_and_welcome_page_need_no_token() -> None:
    server = await start_authenticated_app()
    assert (await server.request("OPTIONS /v1/stream/chats/1\n\n")).status == 204
    assert (await server.request("GET /\n\n")).status == 200


async def test_accepts_query_token_only_for_reads() -> None:
    server = await start_authenticated_app()
    url = f"/v1/stream/chats/1?access_token={token('all:*')}"
    read = await server.request(f"GET {url}\n\n")
    assert (read.status, read.body) == (200, b"x")
    assert dict(read.response_headers)[b"cache-control"].startswith(b"private, ")
    # The next user of the same browser must not get this response from its cache.
    assert dict(read.response_headers)[b"vary"] == b"authorization, cookie, accept-encoding"
    assert (await server.request(f"POST {url}" + TEXT)).status == 401
    assert (await server.request(f"GET {url}&access_token=x\n\n")).status == 400
    assert (await server.request(f"GET /v1/stream/?access_token={token('list:*')}\n\n")).status == 200
    # A token for another stream is forbidden, and a tampered token is invalid.
    other_token = token("read:chats/2")
    assert (await server.request(f"GET /v1/stream/chats/1?access_token={other_token}\n\n")).status == 403
    assert (await server.request(f"GET /v1/stream/chats/1?access_token={other_token[:-2]}xx\n\n")).status == 401


async def test_anonymous_read_is_publicly_cacheable() -> None:
    server = await start_authenticated_app()
    await server.world.streams.submit(create("public/1"))
    await server.world.streams.submit(append("public/1"))
    tail = dict((await server.request("HEAD /v1/stream/public/1\n\n")).response_headers)[b"stream-next-offset"]
    await server.world.streams.submit(append("public/1"))
    read = await server.request(f"GET /v1/stream/public/1?offset={tail.decode()}&live=long-poll\n\n")
    assert dict(read.response_headers)[b"cache-control"].startswith(b"public, ")


async def test_rejects_malformed_credentials() -> None:
    server = await start_authenticated_app()
    basic = await server.request("GET /v1/stream/chats/1\nauthorization: Basic YTpi\n\n")
    assert (basic.status, b"must be 'Bearer' followed by a token" in basic.body) == (400, True)
    header = f"authorization: Bearer {token('read:*')}\n"
    assert (await server.request(f"GET /v1/stream/chats/1\n{header}{header}\n")).status == 400
    invalid = await server.request("GET /v1/stream/chats/1\nauthorization: Bearer x\n\n")
    assert dict(invalid.response_headers)[b"www-authenticate"].endswith(b'error="invalid_token"')


@pytest.mark.parametrize("live", ["sse", "long-poll"])
async def test_live_read_ends_on_token_expiry_or_policy_change(live: str) -> None:
    server = await start_authenticated_app()
    start_ms = server.world.clock.monotonic_ms()
    request = f"GET /v1/stream/chats/1?offset=now&live={live}\n\n"
    exchange = server.begin(request, "read:*", exp=WALL_START_MS // 1000)
    await exchange.finish()
    assert exchange.status in (200, 204)
    assert server.world.clock.monotonic_ms() - start_ms == 10_000, "the read should end after the clock skew allowance"

    open_read = server.begin(request, "read:*")
    await settle()
    start_ms = server.world.clock.monotonic_ms()
    server.authenticator.set_policy(parse(""))
    await open_read.finish()
    assert server.world.clock.monotonic_ms() - start_ms <= 3_000
    assert (await server.request(request, "read:*")).status == 401


async def test_enforces_per_principal_limits() -> None:
    limits = "requests-per-second = 5\nappend-bytes-per-second = 10\nlive-reads = 1"
    server = await start_authenticated_app(f'[signing]\nkeys = ["{SIGNING_KEY}"]\n[limits]\n{limits}')
    large = await server.request("POST /v1/stream/chats/1\ncontent-type: text/plain\n\n" + 30 * "x", "all:*", sub="a")
    assert large.status == 204
    limited = await server.request("POST /v1/stream/chats/1" + TEXT, "all:*", sub="a")
    assert (limited.status, dict(limited.response_headers)[b"retry-after"]) == (429, b"2")
    other = await server.request("POST /v1/stream/chats/1" + TEXT, "all:*", sub="b")
    assert other.status == 204, "limits are per principal"
    live = "GET /v1/stream/chats/1?offset=now&live=long-poll\n\n"
    first = server.begin(live, "all:*", sub="b")
    await settle()
    assert (await server.request(live, "all:*", sub="b")).status == 429
    await first.finish()
    assert (await server.request(live, "all:*", sub="b")).status == 204
    statuses = [(await server.request("GET /v1/stream/chats/1\n\n", "all:*", sub="c")).status for _ in range(6)]
    assert statuses == [200] * 5 + [429]


async def test_fast_path_requires_a_principal_cached_under_the_current_policy() -> None:
    server = await start_authenticated_app()
    exchange = asgi.parse("POST /v1/stream/chats/1" + TEXT)
    exchange.headers.append((b"authorization", f"Bearer {token('append:chats/1')}".encode()))
    fast_request = FakeFastRequest(exchange)
    assert not server.app.begin(fast_request), "the principal is not cached yet"
    exchange.start(server.app)
    await exchange.finish()
    for _ in range(2):
        assert server.app.begin(fast_request)
        await settle()
        assert fast_request.statuses.pop() == 204
    server.authenticator.set_policy(parse(POLICY))
    assert not server.app.begin(fast_request)
    await server.request("GET /v1/stream/chats/1\n\n", "append:chats/1")
    assert server.app.begin(fast_request)
    server.authenticator.set_policy(parse(""))
    assert not server.app.begin(fast_request)


class FakeFastRequest:
    """A ``FastRequest`` that records its response statuses."""

    def __init__(self, exchange: Exchange) -> None:
        scope = exchange.scope()
        self.connection_scope: Mapping[str, Any] = scope
        self.method = scope["method"]
        self.raw_path = scope["raw_path"]
        self.query = scope["query_string"]
        self.headers = dict(scope["headers"])
        self.body: bytes | bytearray = b"x"
        self.statuses: list[int] = []

    def respond(self, status: int, *_: object) -> None:
        self.statuses.append(status)

    def respond_serialized(self, status: int, _: bytes, body: bytes = b"") -> None:
        self.respond(status)

    def fail(self, error: Exception) -> None:
        raise error


@pytest.mark.loop("asyncio")
async def test_rejects_unauthenticated_request_before_reading_body() -> None:
    server = await start_authenticated_app()
    exchange = Exchange("POST", b"/v1/stream/chats/1", [(b"content-type", b"text/plain")], [])
    exchange.more_body = True
    exchange.start(server.app)
    await settle()
    assert (exchange.done, exchange.status) == (True, 401)


@pytest.mark.parametrize(("scope", "source"), [("list:*", "chats/1"), ("list:drafts/", None)])
async def test_listing_names_fork_source_only_if_caller_may_list_it(scope: str, source: str | None) -> None:
    server = await start_authenticated_app()
    await server.request("PUT /v1/stream/drafts/1\nstream-forked-from: /v1/stream/chats/1\n\n", "all:*")
    listing = await server.request("GET /v1/stream/?prefix=drafts/\n\n", scope)
    [fork] = json.loads(listing.body)["streams"]
    assert fork.get("forkedFrom") == source
    assert "forkOffset" in fork


async def test_enabling_compaction_of_existing_stream_requires_delete_scope() -> None:
    server = AuthenticatedApp(await start_node())
    target = '/v1/stream/s\nstream-metadata: {"compact-state":true}'
    assert (await server.request(f"PUT {target}", "create:s")).status == 201
    assert (await server.request(f"PATCH {target}", "append:s")).status == 403
    assert (await server.request(f"PATCH {target}", "append+delete:s")).status == 204
    assert (await server.request(f"PATCH {target.replace('true', 'false')}", "append:s")).status == 204
