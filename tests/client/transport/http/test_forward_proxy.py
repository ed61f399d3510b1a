"""The choice of a forward proxy."""

import pytest
from yarl import URL

from durable_streams_client import DurableStreamError
from durable_streams_client.transport.http.forward_proxy import select_proxy


@pytest.mark.parametrize(
    ("origin", "no_proxy", "is_exempt"),
    [
        ("http://a.test", "", False),
        ("http://a.test", "b.test, *", True),
        ("http://a.test", "A.test", True),
        ("http://www.a.test", "a.test", True),
        ("http://wwwa.test", "a.test", False),
        ("http://a.test", ".a.test", False),
        ("http://www.a.test", ".a.test", True),
        ("http://a.test:1", "a.test:1", True),
        ("http://a.test:2", "a.test:1", False),
        ("http://a.test", "http://a.test", True),
        ("https://a.test", "http://a.test", False),
        ("http://127.0.0.1:1", "localhost,127.0.0.1", True),
        ("http://[::1]:1", "::1", True),
        ("http://127.0.0.1:1", "localhost,127.0.0.0/8", True),
        ("http://10.2.3.4", "10.9.9.9/8", True),
        ("http://11.2.3.4", "10.0.0.0/8", False),
        ("http://10.a.test", "10.0.0.0/8", False),
        ("http://10.2.3.4", "10.0.0.0/99", False),
        ("http://[fd00::5]:1", "10.0.0.0/8,FD00::/8", True),
    ],
)
def test_applies_no_proxy(origin: str, no_proxy: str, is_exempt: bool) -> None:
    proxy = select_proxy(URL(origin), {"all": "proxy:1", "no": no_proxy})
    assert proxy == (None if is_exempt else URL("http://proxy:1"))


def test_prefers_proxy_of_scheme_and_rejects_socks() -> None:
    settings = {"https": "http://proxy:1", "all": "socks5://proxy:2"}
    assert select_proxy(URL("https://a.test"), settings) == URL("http://proxy:1")
    with pytest.raises(DurableStreamError, match=r"ALL_PROXY has the unsupported scheme 'socks5'.*NO_PROXY"):
        select_proxy(URL("http://a.test"), settings)
