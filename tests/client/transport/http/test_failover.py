"""Failover between the URLs of an HTTP client."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import httpx
import pytest

from durable_streams_client import Client, OutcomeUnknownError, UnavailableError
from durable_streams_client.transport.http.transport import HttpTransport
from tests.support.httpx_bridge import HttpxClient

pytestmark = pytest.mark.loop(kind="virtual")


def connect(respond: Callable[[httpx.Request], Any]) -> HttpTransport:
    return HttpTransport(
        ["http://a", "http://b"], client=HttpxClient(httpx.AsyncClient(transport=httpx.MockTransport(respond)))
    )


def create_transport(first_failure: Exception, hosts: list[str]) -> HttpTransport:
    """Create a transport to two servers whose first request fails. It adds the host of each request to ``hosts``."""

    def respond(request: httpx.Request) -> httpx.Response:
        hosts.append(request.url.host)
        if len(hosts) > 1:
            return httpx.Response(204)
        raise first_failure

    return connect(respond)


async def test_retries_on_next_url_and_stays_there() -> None:
    hosts: list[str] = []
    transport = create_transport(httpx.ConnectError("refused"), hosts)
    await transport.delete("s", 30)
    await transport.delete("s", 30)
    await transport.aclose()
    assert hosts in (["a", "b", "b"], ["b", "a", "a"])


async def test_unknown_outcome_is_not_resent_but_changes_url() -> None:
    hosts: list[str] = []
    transport = create_transport(httpx.ReadError("reset"), hosts)
    with pytest.raises(OutcomeUnknownError):
        await transport.delete("s", 30)
    await transport.delete("s", 30)
    await transport.aclose()
    assert sorted(hosts) == ["a", "b"]


async def test_connection_check_tries_every_url():
    hosts = []
    transport = create_transport(httpx.ConnectError("All connection attempts failed"), hosts)
    await transport.check_connection(3)
    await transport.aclose()
    assert sorted(hosts) == ["a", "b"]


async def test_connection_check_fails_if_every_url_is_dead():
    respond = Mock(side_effect=httpx.ConnectError("All connection attempts failed"))
    transport = connect(respond)
    with pytest.raises(UnavailableError, match="start a node"):
        await transport.check_connection(3)
    await transport.aclose()
    assert respond.call_count == 2


def test_rejects_urls_with_different_paths() -> None:
    with pytest.raises(ValueError, match="same path"):
        Client("http://a/one,http://b/two")


@pytest.mark.parametrize(("first_host_delay_s", "other_host_delay_s"), [(math.inf, 0), (20, 20)])
async def test_read_succeeds_despite_frozen_or_slow_server(
    first_host_delay_s: float, other_host_delay_s: float
) -> None:
    hosts: list[str] = []

    async def respond(request: httpx.Request) -> httpx.Response:
        hosts.append(request.url.host)
        delay_s = first_host_delay_s if request.url.host == hosts[0] else other_host_delay_s
        timeout_s = request.extensions["timeout"]["read"]
        await asyncio.sleep(min(delay_s, timeout_s))
        if delay_s > timeout_s:
            raise httpx.ReadTimeout("")
        return httpx.Response(200, json={"streams": []})

    transport = connect(respond)
    await transport.list_streams("", "", 1, 30)
    await transport.aclose()
    assert sorted(hosts) == ["a", "b"]


@pytest.mark.parametrize("recovers", [False, True])
@pytest.mark.parametrize("changes_only", [False, True])
async def test_watch_leaves_server_that_stays_cut_off(*, changes_only: bool, recovers: bool) -> None:
    hosts: list[str] = []

    async def send_events() -> AsyncIterator[bytes]:
        yield b'event: error\nid: p\ndata: {"status":503,"code":"unavailable","message":"","retrying":true}\n\n'
        if recovers:
            yield b"event: listed\nid: p\ndata: {}\n\n"
        await asyncio.sleep(60)

    def respond(request: httpx.Request) -> httpx.Response:
        hosts.append(request.url.host)
        return httpx.Response(200, headers={"content-type": "text/event-stream"}, content=send_events())

    transport = connect(respond)
    for _ in range(2):
        with contextlib.nullcontext() if recovers else pytest.raises(UnavailableError, match="cannot follow"):
            if changes_only:
                await transport.watch_changes("runs/", Mock())
            else:
                await transport.watch_prefix("runs/", "-1", {}, AsyncMock())
    await transport.aclose()
    assert len(set(hosts)) == (1 if recovers else 2)
