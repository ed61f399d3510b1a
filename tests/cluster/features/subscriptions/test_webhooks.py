"""Tests of the webhook client against endpoints that are dead, malformed, redirecting or oversized."""

import asyncio
import socket
from typing import Any

import pytest

from durable_streams_cluster.config.node import Config
from durable_streams_cluster.features.subscriptions.dispatcher import MOST_ANSWER, Answered, Unanswered
from durable_streams_cluster.features.subscriptions.schemas import is_done
from durable_streams_cluster.features.subscriptions.webhooks import Webhooks
from tests.cluster.auth.factories import looped
from tests.support.fake_webhook import Hooks, Told, hooks, response

HERE = ("http://127.0.0.1:*",)


async def told(there: Hooks, answer: bytes, patterns: tuple[str, ...] = HERE) -> Answered:
    async def say(_: Told) -> bytes:
        return answer

    there.answer = say
    asks = Webhooks(patterns)
    try:
        return await asks.ask(there.url, {"Webhook-Signature": "t=1"}, b'{"a": 1}')
    finally:
        await asks.aclose()


@pytest.mark.parametrize(
    ("url", "is_allowed"),
    [
        ("https://worker.example/hook", True),
        ("https://worker.example:8443/", True),
        ("http://worker.example/", False),
        ("https://127.0.0.1/", False),
        ("https://10.0.0.1/", False),
        ("https://169.254.169.254/latest/meta-data", False),
        ("https://[::ffff:10.0.0.1]/", False),
        ("https://0x7f000001/", False),
        ("https://user@worker.example/", False),
        ("ftp://worker.example/", False),
        ("nothing", False),
    ],
)
def test_by_default_only_the_public_internet_is_told(url: str, is_allowed: bool) -> None:
    assert Webhooks(Config.of({}).webhooks).may_ask(url) == is_allowed


@pytest.mark.parametrize("setting", [[], "none"])
def test_none_at_all(setting: object) -> None:
    assert not Webhooks(Config.of({"webhooks.allow": setting}).webhooks).may_ask("https://worker.example/")


@looped
async def test_what_it_says_comes_back() -> None:
    async with hooks() as there:
        assert await told(there, response(200, b'{"done": true}')) == Answered(200, b'{"done": true}')
        assert there.told[0].body == b'{"a": 1}'
        assert there.told[0].headers["webhook-signature"] == "t=1"


@looped
async def test_a_redirect_is_an_answer_and_leads_nowhere() -> None:
    async with hooks() as there:
        answered = await told(there, response(307, b"", f"location: {there.url}/other\r\n"))
        assert answered.status == 307
        assert len(there.told) == 1


@looped
async def test_ten_megabytes_are_not_read() -> None:
    async with hooks() as there:
        answered = await told(there, response(200, b'{"done": true, "x": "' + b"x" * (10 << 20) + b'"}'))
        assert len(answered.body) == MOST_ANSWER
        assert not is_done(answered.body)


@pytest.mark.parametrize(
    "raw_response", [b"", b"nonsense\r\n\r\n", b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\n{}", b"HTTP/1.1 200 O"]
)
@looped
async def test_who_breaks_off_or_talks_nonsense_was_not_told(raw_response: bytes) -> None:
    async with hooks() as there:

        async def break_off(_: Told) -> bytes:
            asyncio.get_running_loop().call_later(0.05, there.end)
            return raw_response

        there.answer = break_off
        asks = Webhooks(HERE)
        with pytest.raises(Unanswered):
            await asks.ask(there.url, {}, b"{}")
        await asks.aclose()


@looped
async def test_who_is_not_there() -> None:
    async with hooks() as there:
        url = there.url
    asks = Webhooks(HERE)
    with pytest.raises(Unanswered, match=r"127\.0\.0\.1"):
        await asks.ask(url, {}, b"{}")
    await asks.aclose()


@looped
async def test_what_is_no_name_is_told_at_once() -> None:
    """Regression: the DNS lookup never completed, and 100 of them used up the slots for all other lookups."""
    asks = Webhooks(("http://*:*",))
    for name in ("a..b", "a" * 64 + ".example"):
        assert asks.may_ask(f"http://{name}/")
        async with asyncio.timeout(5):
            with pytest.raises(Unanswered, match="invalid host name"):
                await asks.ask(f"http://{name}/", {}, b"{}")
    await asks.aclose()


@looped
async def test_a_name_that_leads_elsewhere_by_the_time_it_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host that was public at creation may be rebound later, so each connection resolves and checks it once."""
    asked = list[str]()

    def look_up(host: str, port: int, *_: object, **__: object) -> list[Any]:
        asked.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    async with hooks() as there:
        port = there.url.split(":")[2].split("/")[0]
        asks = Webhooks(("http://*:*",))
        url = f"http://rebinding.example:{port}/"
        assert asks.may_ask(url)
        with pytest.raises(Unanswered, match="public internet"):
            await asks.ask(url, {}, b"{}")
        await asks.aclose()
        assert asked == ["rebinding.example"]
        assert there.told == []


@pytest.mark.parametrize(
    "body", [b"", b"{}", b"[]", b"true", b'{"done": false}', b'{"done": "yes"}', b"\xff", b"[" * 9999]
)
def test_only_done_is_done(body: bytes) -> None:
    assert not is_done(body)
