"""Redirects of reads, which ``migrate`` follows."""

import contextlib
from collections.abc import Callable

import httpx
import pytest

from durable_streams_client import errors
from durable_streams_client.transport.http.transport import HttpTransport
from tests.support.httpx_bridge import HttpxClient

PAGE_HEADERS = {"content-type": "text/plain", "stream-next-offset": "9", "stream-up-to-date": "true"}


async def read_through_redirect(
    location: str, respond: Callable[[httpx.Request], httpx.Response], *, follow_redirects: bool = True
) -> None:
    def handle(request: httpx.Request) -> httpx.Response:
        if request.url.path == "/old/chat":
            return httpx.Response(307, headers={"location": location})
        return respond(request)

    client = httpx.AsyncClient(transport=httpx.MockTransport(handle))
    transport = HttpTransport(
        "https://source/old", "secret", client=HttpxClient(client), follow_redirects=follow_redirects
    )
    async with contextlib.aclosing(transport):
        assert (await transport.read("chat", "5", 1000, 1)).next_offset == "9"


def serve_page(_request: httpx.Request) -> httpx.Response:
    return httpx.Response(200, headers=PAGE_HEADERS, content=b"data")


@pytest.mark.parametrize(
    ("origin", "authorization"),
    [("", "Bearer secret"), ("https://leader", None), ("https://source:8443", None), ("http://source", None)],
)
async def test_sends_token_only_to_same_origin(origin: str, authorization: str | None) -> None:
    def respond(request: httpx.Request) -> httpx.Response:
        assert request.headers.get("authorization") == authorization
        return serve_page(request)

    await read_through_redirect(f"{origin}/new/chat?offset=5", respond)


@pytest.mark.parametrize(("host", "password"), [("source", "secret"), ("leader", "")])
async def test_keeps_credentials_of_url_only_at_same_origin(host: str, password: str) -> None:
    def handle(request: httpx.Request) -> httpx.Response:
        if request.url.path == "/old/chat":
            return httpx.Response(307, headers={"location": f"https://{host}/new/chat?offset=5"})
        assert request.url.password == password
        return serve_page(request)

    client = HttpxClient(httpx.AsyncClient(transport=httpx.MockTransport(handle)))
    transport = HttpTransport("https://me:secret@source/old", client=client, follow_redirects=True)
    async with contextlib.aclosing(transport):
        assert (await transport.read("chat", "5", 1000, 1)).next_offset == "9"


async def test_explains_rejection_by_other_origin() -> None:
    with pytest.raises(errors.AuthenticationError, match=r"redirected to https://leader/chat, .* token is not sent"):
        await read_through_redirect("https://leader/chat?offset=5", lambda _: httpx.Response(401))


async def test_rejects_redirect_that_drops_offset() -> None:
    with pytest.raises(errors.DurableStreamError, match="to https://leader/chat without the offset"):
        await read_through_redirect("https://me:secret@leader/chat", serve_page)


@pytest.mark.loop("virtual")
async def test_names_unreachable_destination() -> None:
    def refuse(_request: httpx.Request) -> httpx.Response:
        raise httpx.ConnectError("refused")

    with pytest.raises(errors.UnavailableError, match=r"https://leader/chat \(redirected from https://source/old\)"):
        await read_through_redirect("https://leader/chat?offset=5", refuse)


async def test_shows_location_of_redirect_that_is_not_followed() -> None:
    with pytest.raises(errors.DurableStreamError, match=r"307 .* redirects to 'https://leader/chat'"):
        await read_through_redirect("https://leader/chat?offset=5", serve_page, follow_redirects=False)
