"""Failover between the URLs of an HTTP client."""

import httpx
import pytest

from durable_streams_client import Client, OutcomeUnknownError
from durable_streams_client.transport.http.transport import HttpTransport

pytestmark = pytest.mark.loop(kind="virtual")


def create_transport(first_failure: Exception, hosts: list[str]) -> HttpTransport:
    """Create a transport to two servers whose first request fails. It adds the host of each request to ``hosts``."""

    def respond(request: httpx.Request) -> httpx.Response:
        hosts.append(request.url.host)
        if len(hosts) > 1:
            return httpx.Response(204)
        raise first_failure

    return HttpTransport(["http://a", "http://b"], client=httpx.AsyncClient(transport=httpx.MockTransport(respond)))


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


def test_rejects_urls_with_different_paths() -> None:
    with pytest.raises(ValueError, match="same path"):
        Client("http://a/one,http://b/two")
