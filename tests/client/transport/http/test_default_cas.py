"""The CAs that HTTP clients trust without a ``Tls``."""

import ssl

import certifi
import httpx
import pytest

from durable_streams_client import Client
from durable_streams_client.ai import ReadProxy
from durable_streams_client.subscriptions.webhooks import WebhookReceiver
from durable_streams_client.transport.http.default_cas import default_ssl_context
from tests.client.transport.http.socket_server import server_context, serving
from tests.support.certificates import CertificateAuthority

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)


@pytest.fixture
def system_authority(monkeypatch, tmp_path):
    """A CA that only the system's trust store has."""
    authority = CertificateAuthority(tmp_path)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    monkeypatch.setattr(
        ssl.SSLContext, "set_default_verify_paths", lambda context: context.load_verify_locations(authority.ca)
    )
    default_ssl_context.cache_clear()
    yield authority
    default_ssl_context.cache_clear()


def list_cas(*files):
    contexts = [ssl.create_default_context(cafile=file) for file in files]
    return {ca for context in contexts for ca in context.get_ca_certs(binary_form=True)}


def test_trusts_system_and_certifi(system_authority):
    assert set(default_ssl_context().get_ca_certs(binary_form=True)) == list_cas(system_authority.ca, certifi.where())


@pytest.mark.usefixtures("system_authority")
@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "SSL_CERT_DIR"])
def test_variable_replaces_default_cas(variable, monkeypatch, tmp_path):
    (tmp_path / "other").mkdir()
    ca = CertificateAuthority(tmp_path / "other").ca
    is_file = variable == "SSL_CERT_FILE"
    monkeypatch.setenv(variable, str(ca if is_file else ca.parent))
    expected = list_cas(ca) if is_file else set()  # OpenSSL loads the CAs of a directory on demand.
    assert set(default_ssl_context().get_ca_certs(binary_form=True)) == expected


async def test_client_trusts_system_ca(system_authority):
    async with serving(tls=server_context(system_authority)) as server, Client(server.url) as client:
        await client.stream("s").delete()
    assert len(server.heads) == 1


async def test_read_proxy_trusts_system_ca(system_authority):
    async with serving(tls=server_context(system_authority)) as server:
        proxy = ReadProxy(server.url, allow=lambda *_: True)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(proxy)) as page:
            response = await page.get("http://app/s")
        await proxy.aclose()
    assert response.status_code == 204


async def test_webhook_receiver_trusts_system_ca(system_authority):
    response = b'HTTP/1.1 200 OK\r\ncontent-length: 11\r\n\r\n{"keys":[]}'
    async with serving(response, tls=server_context(system_authority)) as server:
        assert await WebhookReceiver(server.url, "s")._fetch_keys() == {}
