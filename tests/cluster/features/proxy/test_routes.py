"""The ``/v1/proxy`` API: creating, reading, aborting and deleting responses."""

import asyncio
import base64
from typing import Any

import pytest

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.egress.client import UpstreamError, UpstreamTimeout
from tests.cluster.features.proxy.servers import ASK, SECRET, Process, Said, signed, where
from tests.regression.http_helpers import events
from tests.support import asgi
from tests.support.virtual_time_node import WALL_START_MS, create, settle, simulate, started

NEVER_S = WALL_START_MS // 1000 + 10**6
UNKNOWN = "00000000-0000-4000-8000-000000000001"
WITH = f"?secret={SECRET}"


def test_an_answer_is_read_while_it_comes_and_ever_after() -> None:
    async def main() -> None:
        answer = Said().say(b"data: Hel")
        one = Process(await started(), answer)
        made = await one.ask(f"{ASK}\nUpstream-Authorization: Bearer sk\nContent-Type: a/b\n\n{{}}")
        assert (made.status, made.body) == (201, b"")
        assert made.header(b"upstream-content-type") == b"text/event-stream"
        [(method, url, headers, body)] = one.servers.asked
        assert (method, url, body) == ("POST", "http://model/chat", b"{}")
        assert headers == {b"authorization": b"Bearer sk", b"content-type": b"a/b"}
        live = await one.begin(f"GET {where(made)}&offset=-1&live=sse")
        assert live.header(b"stream-sse-data-encoding") == b"base64"
        answer.say(b"lo\n\n").end()
        await live.finish()
        data = b"".join(base64.b64decode(text) for kind, text in events(live) if kind == "data")
        assert data == b"data: Hello\n\n"
        read = await one.ask(f"GET {where(made)}&offset=-1")
        assert (read.status, read.body) == (200, b"data: Hello\n\n")
        assert read.header(b"content-type") == b"application/octet-stream"
        assert read.header(b"upstream-content-type") == b"text/event-stream"
        assert read.header(b"upstream-outcome") == b"complete"
        assert read.header(b"stream-closed") == b"true"

    simulate(main)


def test_a_lone_token_waits_for_nothing_that_follows() -> None:
    async def main() -> None:
        answer = Said()
        world = await started()
        one = Process(world, answer)
        live = await one.begin(f"GET {await one.url()}&offset=-1&live=long-poll")
        begun_ms = world.clock.steady_ms()
        answer.say(b"a")
        await live.finish()
        assert live.body == b"a"
        assert world.clock.steady_ms() - begun_ms < 5

    simulate(main)


REFUSED = [
    ("POST /v1/proxy", "401 MISSING_SECRET"),
    ("POST /v1/proxy?secret=", "401 MISSING_SECRET"),
    ("POST /v1/proxy\nAuthorization: Basic x", "401 MISSING_SECRET"),
    ("POST /v1/proxy?secret=wrong\nAuthorization: Bearer " + SECRET, "401 INVALID_SECRET"),
    ("POST /v1/proxy/\nAuthorization: bearer " + SECRET, "400 MISSING_UPSTREAM_URL"),
    (f"POST /v1/proxy{WITH}\nUpstream-URL: http://model/a\nUpstream-URL: http://model/b", "400 MISSING_UPSTREAM_URL"),
    (f"POST /v1/proxy{WITH}\nUpstream-URL: http://model/a", "400 MISSING_UPSTREAM_METHOD"),
    (f"POST /v1/proxy{WITH}\nUpstream-URL: http://evil/a\nUpstream-Method: TRACE", "400 INVALID_UPSTREAM_METHOD"),
    (f"POST /v1/proxy{WITH}\nUpstream-URL: http://evil/a\nUpstream-Method: get", "403 UPSTREAM_NOT_ALLOWED"),
    (f"GET /v1/proxy/{UNKNOWN}", "401 MISSING_SECRET"),
    (f"GET /v1/proxy/{UNKNOWN}?expires=1", "401 MISSING_SECRET"),
    (f"GET /v1/proxy/{UNKNOWN}{WITH}", "404 STREAM_NOT_FOUND"),
    (f"GET /v1/proxy/../stream/x{WITH}", "404 STREAM_NOT_FOUND"),
    (f"GET {signed(UNKNOWN, 1)}", "401 SIGNATURE_EXPIRED"),
    (f"GET {signed(UNKNOWN, NEVER_S, 'another')}", "401 SIGNATURE_INVALID"),
    (f"GET {signed(UNKNOWN, NEVER_S, 'the-secret-before-that')}", "404 STREAM_NOT_FOUND"),
    (f"PATCH /v1/proxy/{UNKNOWN}{WITH}&action=abort", "401 MISSING_SIGNATURE"),
    (f"PATCH {signed(UNKNOWN, NEVER_S)}&action=pause", "400 INVALID_ACTION"),
    (f"DELETE {signed(UNKNOWN, NEVER_S)}", "401 MISSING_SECRET"),
    (f"PUT /v1/proxy/{UNKNOWN}{WITH}", "404 NOT_FOUND"),
    ("GET /v1/proxy", "404 NOT_FOUND"),
]


@pytest.mark.parametrize(("request_", "expected"), REFUSED)
def test_who_may_not_is_told_why(request_: str, expected: str) -> None:
    async def main() -> None:
        one = Process(await started())
        assert asgi.shown(await one.ask(request_)).startswith(expected)
        assert one.servers.asked == []

    simulate(main)


def test_metadata_is_for_who_has_the_secret() -> None:
    async def main() -> None:
        one = Process(await started(), Said().say(b"x").end())
        url = await one.url()
        assert (await one.ask(f"HEAD {url}")).status == 401
        await settle()
        found = await one.ask(f"HEAD {url.partition('?')[0]}{WITH}")
        assert (found.status, found.header(b"upstream-outcome")) == (200, b"complete")
        assert found.header(b"stream-closed") == b"true"
        assert (await one.ask(f"HEAD /v1/proxy/{UNKNOWN}{WITH}")).status == 404

    simulate(main)


ANSWERS: list[tuple[Any, int, dict[bytes, bytes], bytes]] = [
    (
        Said(429, {"content-type": "text/plain", "retry-after": "60"}).say(b"slow ", b"down").end(),
        502,
        {b"upstream-status": b"429", b"content-type": b"text/plain", b"upstream-content-type": b"text/plain"},
        b"slow down",
    ),
    (Said(500).say(*[b"x" * 10_000] * 9).end(), 502, {b"upstream-status": b"500"}, b"x" * 65536),
    (Said(302, {"location": "http://169.254.169.254/"}), 400, {}, b'{"error":{"code":"REDIRECT_NOT_ALLOWED"'),
    (UpstreamTimeout("late"), 504, {}, b'{"error":{"code":"UPSTREAM_TIMEOUT"'),
    (
        UpstreamError("refused"),
        502,
        {b"upstream-status": b"502", b"upstream-content-type": b"application/json"},
        b'{"error":{"code":"UPSTREAM_ERROR"',
    ),
]


@pytest.mark.parametrize(
    ("upstream", "code", "headers", "body"), ANSWERS, ids=["429", "500", "302", "timeout", "refused"]
)
def test_what_is_no_success_is_told_and_not_stored(
    upstream: Any, code: int, headers: dict[bytes, bytes], body: bytes
) -> None:
    async def main() -> None:
        world = await started()
        one = Process(world, upstream)
        made = await one.ask(ASK)
        assert (made.status, made.body[: len(body)]) == (code, body)
        assert dict(made.answered).items() >= headers.items()
        assert len(made.body) <= 65536
        assert await world.streams.list_streams("__ds/proxy/", "", 10) == []
        assert getattr(upstream, "closed", True)

    simulate(main)


def test_what_cannot_be_stored_is_not_asked_for_to_its_end() -> None:
    async def main() -> None:
        world = await started()
        answer = Said()
        one = Process(world, answer)

        def refuse(_: object) -> Any:
            raise Unavailable("no leader")

        world.streams.create = refuse  # type: ignore[method-assign, assignment]
        made = await one.ask(ASK)
        assert asgi.shown(made).startswith("502 STORAGE_ERROR: ")
        assert made.header(b"upstream-status") == b"502"
        assert answer.closed

    simulate(main)


def test_ending_it_keeps_what_was_there() -> None:
    async def main() -> None:
        answer = Said().say(b"one")
        one = Process(await started(), answer)
        url = await one.url()
        live = await one.begin(f"GET {url}&offset=-1&live=sse")
        for _ in range(2):
            assert (await one.ask(f"PATCH {url}&action=abort")).status == 204
        await live.finish()
        assert answer.closed
        read = await one.ask(f"GET {url}")
        assert (read.body, read.header(b"upstream-outcome")) == (b"one", b"aborted")
        assert (await one.ask(f"PATCH {signed(UNKNOWN, NEVER_S)}&action=abort")).status == 204

    simulate(main)


def test_forgetting_it_ends_it() -> None:
    async def main() -> None:
        world = await started()
        answer = Said().say(b"one")
        one = Process(world, answer)
        url = await one.url()
        for _ in range(2):
            assert (await one.ask(f"DELETE {url.partition('?')[0]}{WITH}")).status == 204
        await settle()
        assert answer.closed
        assert asgi.shown(await one.ask(f"GET {url}")).startswith("404 STREAM_NOT_FOUND: ")

    simulate(main)


def test_it_is_gone_when_its_url_is() -> None:
    async def main() -> None:
        world = await started()
        one = Process(world, Said().say(b"one").end(), ttl_s=60)
        url = await one.url()
        await asyncio.sleep(58)
        assert (await one.ask(f"GET {url}")).status == 200
        await asyncio.sleep(3)
        assert asgi.shown(await one.ask(f"GET {url}")).startswith("401 SIGNATURE_EXPIRED: ")
        assert asgi.shown(await one.ask(f"GET {url.partition('?')[0]}{WITH}")).startswith("404 STREAM_NOT_FOUND: ")

    simulate(main)


def test_a_list_of_streams_has_none_of_it() -> None:
    async def main() -> None:
        world = await started()
        one = Process(world, *[Said().end() for _ in range(3)])
        for path in ("__a", "__ds0", "b"):
            await world.streams.create(create(path))
        for _ in range(3):
            await one.url()
        for limit in (1, 2, 10):
            found = await world.streams.list_streams("", "", limit)
            assert [each.path for each in found] == ["__a", "__ds0", "b"][:limit]
        assert len(await world.streams.list_streams("__ds/proxy/", "", 10)) == 6
        assert (await one.ask("GET /v1/stream/?prefix=__ds/")).status == 404

    simulate(main)


def test_no_client_writes_what_was_stored() -> None:
    async def main() -> None:
        one = Process(await started(), Said().say(b"one").end())
        response = (await one.url()).removeprefix("/v1/proxy/").partition("?")[0]
        for method in ("POST", "PUT", "DELETE", "GET"):
            refused = await one.ask(f"{method} /v1/stream/__ds/proxy/{response}\nContent-Type: a/b\n\nx")
            assert refused.status == 404

    simulate(main)


def test_more_than_there_may_be_are_told_to_come_back() -> None:
    async def main() -> None:
        one = Process(await started(), Said(), Said().end(), max_requests=1)
        url = await one.url()
        refused = await one.ask(ASK)
        assert refused.status in {429, 503}
        assert refused.header(b"retry-after") is not None
        await one.ask(f"PATCH {url}&action=abort")
        await settle()
        await one.url()

    simulate(main)
