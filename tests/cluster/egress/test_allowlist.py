"""URL matching and normalization in the egress allowlist."""

from ipaddress import ip_address

import pytest

from durable_streams_cluster.egress.allowlist import Allowlist, is_public

PATTERNS = (
    *("https://api.openai.com/**", "https://api.anthropic.com/v1/*", "https://*.example.com/api/**"),
    *("http://localhost:*/**", "http://10.0.0.5:8000", "http://models:8000/v1/chat/*/tokens", "http://[::1]:90"),
)

URL_CASES = [
    ("https://api.openai.com/v1/chat", "https://api.openai.com/v1/chat"),
    ("HTTPS://API.OpenAI.com:443/v1/chat?a=b#c", "https://api.openai.com/v1/chat?a=b"),
    ("https://api.openai.com", "https://api.openai.com/"),
    ("https://api.openai.com:8443/v1/chat", None),
    ("http://api.openai.com/v1/chat", None),
    ("https://api.openai.com.evil.com/v1/chat", None),
    ("https://evil.com/https://api.openai.com/v1", None),
    ("https://api.openai.com@evil.com/v1/chat", None),
    ("https://someone@api.openai.com/v1/chat", None),
    ("https://evil.com\\@api.openai.com/v1/chat", None),
    ("ftp://api.openai.com/v1/chat", None),
    ("//api.openai.com/v1/chat", None),
    ("not-a-valid-url", None),
    ("", None),
    # A single * matches exactly one path segment.
    ("https://api.anthropic.com/v1/messages", "https://api.anthropic.com/v1/messages"),
    ("https://api.anthropic.com/v1/messages/batches", None),
    ("https://api.anthropic.com/v1/../admin", None),
    ("https://api.anthropic.com/v1/%2e%2e/admin", None),
    ("https://api.anthropic.com/v1/x%2F..%2F..%2Fadmin", None),
    ("https://api.anthropic.com/v1/x%5c..%5cadmin", None),
    ("https://api.anthropic.com/v1/..;", None),
    ("https://a.b.example.com/api/..;x/admin", None),
    ("https://a.b.example.com/api/%252e%252e/admin", None),
    ("https://api.anthropic.com/x/..\\v1/messages", "https://api.anthropic.com/v1/messages"),
    ("http://models:8000/v1/chat/a/tokens", "http://models:8000/v1/chat/a/tokens"),
    ("http://models:8000/v1/chat/a/b/tokens", None),
    # A wildcard matches subdomains, but not the domain itself.
    ("https://a.b.example.com/api/x/y", "https://a.b.example.com/api/x/y"),
    ("https://example.com/api/x", None),
    ("https://notexample.com/api/x", None),
    ("https://a.example.com/other", None),
    # An IP address matches only if a pattern names it, in any notation.
    ("http://localhost:1/x", "http://localhost:1/x"),
    ("http://127.0.0.1:1/x", None),
    ("http://10.0.0.5:8000/x", "http://10.0.0.5:8000/x"),
    ("http://0x0a.5:8000/x", "http://10.0.0.5:8000/x"),
    ("http://10.0.0.6:8000/x", None),
    ("http://[0:0::1]:90/", "http://[::1]:90/"),
]


@pytest.mark.parametrize(("url", "expected"), URL_CASES)
def test_matches_and_normalizes_urls(url: str, expected: str | None) -> None:
    target = Allowlist(PATTERNS).match(url)
    assert (target and target.url) == expected


def test_wildcard_rejects_private_addresses() -> None:
    wildcard = Allowlist(["http://*/**", "http://*:*/**"])
    assert wildcard.match("http://93.184.215.14/") is not None
    assert wildcard.match("http://example.com/") is not None  # The resolver checks its addresses later.
    for host in ("127.0.0.1", "169.254.169.254", "2852039166", "0", "[::ffff:10.0.0.1]", "[fd00::1]", "192.168.1.1"):
        assert wildcard.match(f"http://{host}/") is None


def test_private_access_is_limited_to_exact_pattern() -> None:
    """Regression: an unrelated wildcard pattern allowed every port and path of a named private host."""
    allowlist = Allowlist(["https://*:*", "http://agents.default.svc/hooks"])
    named = allowlist.match("http://agents.default.svc/hooks")
    other = allowlist.match("https://agents.default.svc:8443/x")
    assert named is not None
    assert other is not None
    assert (named.allow_private, other.allow_private) == (True, False)


def test_empty_allowlist_rejects_everything() -> None:
    assert Allowlist([]).match("https://api.openai.com/") is None


@pytest.mark.parametrize(
    ("address", "public"),
    [
        *(("8.8.8.8", True), ("2001:4860:4860::8888", True), ("64:ff9b::808:808", True)),
        *(("10.0.0.1", False), ("100.64.0.1", False), ("224.0.0.1", False), ("fe80::1", False), ("::", False)),
        *(("64:ff9b::a00:1", False), ("2002:a00:1::", False), ("::ffff:127.0.0.1", False)),
    ],
)
def test_classifies_addresses_including_embedded_ipv4(address: str, public: bool) -> None:
    assert is_public(ip_address(address)) is public


@pytest.mark.parametrize(
    "pattern",
    [
        "api.openai.com",
        "ftp://a/",
        "https://a*b.com/",
        "https://user@a/",
        "https://a/?x",
        "https://",
        "http://a:x/",
        "",
    ],
)
def test_rejects_invalid_pattern(pattern: str) -> None:
    with pytest.raises(ValueError, match="is not http"):
        Allowlist([pattern])
