"""The pass-through routes (``/x/NAME/...``)."""

import asyncio

import pytest

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.egress.client import UpstreamError
from durable_streams_cluster.http_api.extensions import BrokenOff
from tests.cluster.features.proxy.servers import Process, Said, where
from tests.support import asgi
from tests.support.virtual_time_node import settle, simulate, started


def test_who_asks_gets_the_answer_as_it_is_and_where_to_read_on() -> None:
    async def main() -> None:
        answer = Said(200, {"content-type": "text/event-stream", "x-request-id": "7"}).say(b"one")
        one = Process(await started(), answer)
        live = await one.begin("POST /x/model/chat?a=b\nAuthorization: Bearer sk\n\n{}")
        assert one.servers.asked == [("POST", "http://model/api/chat?a=b", {b"authorization": b"Bearer sk"}, b"{}")]
        assert (live.status, live.body, live.header(b"x-request-id")) == (200, b"one", b"7")
        assert live.header(b"content-type") == b"text/event-stream"
        answer.say(b"two").end()
        await live.finish()
        assert live.ended
        assert live.body == b"onetwo"
        assert (await one.ask(f"GET {where(live)}")).body == b"onetwo"

    simulate(main)


def test_who_leaves_stops_nothing() -> None:
    async def main() -> None:
        answer = Said().say(b"one")
        one = Process(await started(), answer)
        live = await one.begin("POST /x/model/chat")
        live.leave()
        with pytest.raises(BrokenOff):
            await live.finish()
        answer.say(b"two").end()
        await asyncio.sleep(1)
        read = await one.ask(f"GET {where(live)}")
        assert (read.body, read.header(b"upstream-outcome")) == (b"onetwo", b"complete")

    simulate(main)


def test_an_answer_that_breaks_off_does_not_look_whole() -> None:
    async def main() -> None:
        stored, told = Said().say(b"one"), Said(500).say(b"one")
        one = Process(await started(), stored, told)
        for answer in (stored, told):
            live = await one.begin("POST /x/model/chat")
            answer.fail(UpstreamError("reset"))
            with pytest.raises(BrokenOff):
                await live.finish()
            assert (live.body, live.ended) == (b"one", False)

    simulate(main)


def test_what_is_no_success_or_cannot_be_stored_is_handed_on() -> None:
    async def main() -> None:
        world = await started()
        failed, moved, paid = Said(429).say(b"slow"), Said(302, {"location": "/b"}), Said().say(b"paid")
        one = Process(world, failed.end(), moved.end(), paid.end())
        found = [await one.ask("GET /x/model/a") for _ in range(2)]
        assert [(each.status, each.body) for each in found] == [(429, b"slow"), (302, b"")]
        assert found[1].header(b"location") == b"/b"

        def refuse(_: object) -> None:
            raise Unavailable("no leader")

        world.streams.create = refuse  # type: ignore[method-assign, assignment]
        live = await one.ask("GET /x/model/a")
        assert (live.status, live.body, live.header(b"location")) == (200, b"paid", None)

    simulate(main)


def test_a_location_of_its_own_stays() -> None:
    async def main() -> None:
        one = Process(await started(), Said(201, {"location": "/files/1"}).say(b"{}").end())
        made = await one.ask("POST /x/model/files")
        assert made.header(b"location") == b"/files/1"
        url = made.header(b"content-location")
        assert url is not None
        assert (await one.ask(f"GET {url.decode().removeprefix('http://h')}")).body == b"{}"

    simulate(main)


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ("GET /x/other/a", "404 NOT_FOUND"),
        ("GET /x/", "404 NOT_FOUND"),
        ("TRACE /x/model/a", "405 METHOD_NOT_ALLOWED"),
        ("GET /x/model/../admin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/%2e%2e/admin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/..%5c", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/..%2Fadmin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/..;/admin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/%252e%252e%252fadmin", "403 UPSTREAM_NOT_ALLOWED"),
        ("GET /x/model/a..b%2F...", "502"),
        ("GET /x/model/a;..%25", "502"),
    ],
)
def test_a_route_leads_nowhere_else(request_: str, expected: str) -> None:
    async def main() -> None:
        one = Process(await started(), UpstreamError("reached the upstream"))
        assert asgi.shown(await one.ask(request_)).startswith(expected)
        await settle()
        assert all(url.startswith("http://model/api/") for _, url, _, _ in one.servers.asked)

    simulate(main)
