"""Authentication, authorization and rate limits of the HTTP API."""

import asyncio

import pytest

from durable_streams_cluster.auth.authenticator import Guard
from durable_streams_cluster.auth.jwks import Keys
from durable_streams_cluster.auth.policy import parse
from durable_streams_cluster.auth.scopes import OPERATIONS
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.service.local import LocalStreams
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.auth.factories import POLICY, SIGNING, minted
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.http_stack import http_app
from tests.support.virtual_time_node import WALL_START_MS, World, append, create, settle, simulate, started

END_S = WALL_START_MS // 1000 + 3600


async def nothing(_: str) -> bytes:
    raise OSError("this test must not fetch a JWKS")


class Guarded:
    """An HTTP application with authentication enabled, backed by a single node."""

    def __init__(self, world: World, policy: str = POLICY) -> None:
        self.world = world
        self.guard = Guard(parse(policy), Keys(nothing, world.clock), world.clock)
        world.replace_streams(
            LocalStreams(world.driver.group, world.limits, policies=Policies({}), guard=self.guard, validators=())
        )
        self.app = http_app(world.streams, world.limits, world.clock, Metrics(), authenticator=self.guard)

    def begin(self, request: str, scope: str | None = None, **claims: object) -> Exchange:
        """Start a request with a token for ``scope``, or without a token if ``scope`` is None."""
        exchange = asgi.parse(request)
        if scope is not None:
            exchange.headers.append((b"authorization", f"Bearer {token(scope, **claims)}".encode()))
        exchange.begin(self.app)
        return exchange

    async def ask(self, request: str, scope: str | None = None, **claims: object) -> Exchange:
        exchange = self.begin(request, scope, **claims)
        await exchange.finish()
        return exchange


def token(scope: str, **claims: object) -> str:
    return minted(scope, **{"exp": END_S, **claims})


async def guarded(policy: str = POLICY) -> Guarded:
    it = Guarded(await started(), policy)
    await it.world.streams.create(create("chats/1"))
    await it.world.streams.append(append("chats/1"))
    return it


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
def test_each_request_takes_its_grant(request_: str) -> None:
    async def main() -> None:
        it = await guarded()
        needed = REQUESTS[request_].split(" ")
        nobody = await it.ask(request_)
        assert nobody.status == 401
        assert dict(nobody.answered)[b"www-authenticate"] == b'Bearer realm="durable-streams"'
        others = [f"{each}:*" for each in OPERATIONS if each not in REQUESTS[request_]]
        for lacking in (needed[:-1], [*needed[1:], *others]):
            refused = await it.ask(request_, " ".join(lacking) or "read:another")
            assert refused.status == 403
            assert b"insufficient_scope" in dict(refused.answered)[b"www-authenticate"]
        allowed = await it.ask(request_, " ".join(needed))
        assert allowed.status in (200, 201, 204)

    simulate(main)


def test_what_is_there_is_not_told_to_who_may_not_know() -> None:
    async def main() -> None:
        it = await guarded()
        for scope in (None, "read:mine/"):
            for method in ("GET", "HEAD", "DELETE", "POST"):
                here, nowhere = [
                    await it.ask(f"{method} /v1/stream/{path}" + TEXT, scope) for path in ("chats/1", "chats/9")
                ]
                assert here.status == nowhere.status
                assert here.body.replace(b"chats/1", b"chats/9") == nowhere.body

    simulate(main)


def test_preflights_and_the_first_page_need_no_token() -> None:
    async def main() -> None:
        it = await guarded()
        assert (await it.ask("OPTIONS /v1/stream/chats/1\n\n")).status == 204
        assert (await it.ask("GET /\n\n")).status == 200

    simulate(main)


def test_who_cannot_send_headers_sends_the_token_in_the_url_to_read_and_for_nothing_else() -> None:
    async def main() -> None:
        it = await guarded()
        url = f"/v1/stream/chats/1?access_token={token('all:*')}"
        read = await it.ask(f"GET {url}\n\n")
        assert (read.status, read.body) == (200, b"x")
        assert dict(read.answered)[b"cache-control"].startswith(b"private, ")
        # The next user of the same browser must not get this response from its cache.
        assert dict(read.answered)[b"vary"] == b"authorization, cookie"
        assert (await it.ask(f"POST {url}" + TEXT)).status == 401
        assert (await it.ask(f"GET {url}&access_token=x\n\n")).status == 400
        assert (await it.ask(f"GET /v1/stream/?access_token={token('list:*')}\n\n")).status == 200
        # A token for another stream is forbidden, and a tampered token is invalid.
        mine = token("read:chats/2")
        assert (await it.ask(f"GET /v1/stream/chats/1?access_token={mine}\n\n")).status == 403
        assert (await it.ask(f"GET /v1/stream/chats/1?access_token={mine[:-2]}xx\n\n")).status == 401

    simulate(main)


def test_what_anybody_may_read_may_be_kept_for_anybody() -> None:
    async def main() -> None:
        it = await guarded()
        await it.world.streams.create(create("public/1"))
        await it.world.streams.append(append("public/1"))
        read = await it.ask("GET /v1/stream/public/1\n\n")
        assert dict(read.answered)[b"cache-control"].startswith(b"public, ")

    simulate(main)


def test_other_ways_to_say_who_one_is() -> None:
    async def main() -> None:
        it = await guarded()
        basic = await it.ask("GET /v1/stream/chats/1\nauthorization: Basic YTpi\n\n")
        assert (basic.status, b"must be 'Bearer' followed by a token" in basic.body) == (400, True)
        twice = f"authorization: Bearer {token('read:*')}\n"
        assert (await it.ask(f"GET /v1/stream/chats/1\n{twice}{twice}\n")).status == 400
        wrong = await it.ask("GET /v1/stream/chats/1\nauthorization: Bearer x\n\n")
        assert dict(wrong.answered)[b"www-authenticate"].endswith(b'error="invalid_token"')

    simulate(main)


@pytest.mark.parametrize("live", ["sse", "long-poll"])
def test_a_live_read_ends_with_what_allows_it(live: str) -> None:
    async def main() -> None:
        it = await guarded()
        began_ms = it.world.clock.steady_ms()
        request = f"GET /v1/stream/chats/1?offset=now&live={live}\n\n"
        exchange = it.begin(request, "read:*", exp=WALL_START_MS // 1000)
        await exchange.finish()
        assert exchange.status in (200, 204)
        assert it.world.clock.steady_ms() - began_ms == 10_000, "the read should end after the clock skew allowance"

        staying = it.begin(request, "read:*")
        await settle()
        began_ms = it.world.clock.steady_ms()
        it.guard.adopt(parse(""))
        await staying.finish()
        assert it.world.clock.steady_ms() - began_ms <= 3_000
        assert (await it.ask(request, "read:*")).status == 401

    simulate(main)


def test_limits_are_kept() -> None:
    async def main() -> None:
        limits = "requests-per-second = 5\nappend-bytes-per-second = 10\nlive-reads = 1"
        it = await guarded(f'[signing]\nkeys = ["{SIGNING}"]\n[limits]\n{limits}')
        large = await it.ask("POST /v1/stream/chats/1\ncontent-type: text/plain\n\n" + 30 * "x", "all:*", sub="a")
        assert large.status == 204
        more = await it.ask("POST /v1/stream/chats/1" + TEXT, "all:*", sub="a")
        assert (more.status, dict(more.answered)[b"retry-after"]) == (429, b"2")
        other = await it.ask("POST /v1/stream/chats/1" + TEXT, "all:*", sub="b")
        assert other.status == 204, "limits are per principal"
        live = "GET /v1/stream/chats/1?offset=now&live=long-poll\n\n"
        first = it.begin(live, "all:*", sub="b")
        await settle()
        assert (await it.ask(live, "all:*", sub="b")).status == 429
        await first.finish()
        assert (await it.ask(live, "all:*", sub="b")).status == 204
        answers = [(await it.ask("GET /v1/stream/chats/1\n\n", "all:*", sub="c")).status for _ in range(6)]
        assert answers == [200] * 5 + [429]

    simulate(main)


def test_fast_path_requires_a_principal_cached_under_the_current_policy() -> None:
    async def main() -> None:
        it = await guarded()
        exchange = asgi.parse("POST /v1/stream/chats/1" + TEXT)
        exchange.headers.append((b"authorization", f"Bearer {token('append:chats/1')}".encode()))
        direct = Small(exchange)
        assert not it.app.begin(direct), "the principal is not cached yet"
        exchange.begin(it.app)
        await exchange.finish()
        for _ in range(2):
            assert it.app.begin(direct)
            await settle()
            assert direct.statuses.pop() == 204
        it.guard.adopt(parse(POLICY))
        assert not it.app.begin(direct)
        await it.ask("GET /v1/stream/chats/1\n\n", "append:chats/1")
        assert it.app.begin(direct)
        it.guard.adopt(parse(""))
        assert not it.app.begin(direct)

    simulate(main)


class Small:
    """A ``FastRequest`` that records its response statuses."""

    def __init__(self, exchange: Exchange) -> None:
        self.scope, self.body = exchange.scope(), b"x"
        self.statuses: list[int] = []

    def answer(self, status: int, *_: object) -> None:
        self.statuses.append(status)

    def acknowledge(self, _: object) -> None:
        self.answer(204)

    def fail(self, error: Exception) -> None:
        raise error


def test_a_request_that_waits_for_its_body_is_refused_before_that() -> None:
    async def main() -> None:
        it = await guarded()
        exchange = Exchange("POST", b"/v1/stream/chats/1", [(b"content-type", b"text/plain")], [])
        exchange.stays_open = True
        exchange.begin(it.app)
        await settle()
        assert (exchange.done, exchange.status) == (True, 401)

    asyncio.run(main())
