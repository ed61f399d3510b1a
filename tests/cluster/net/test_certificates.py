"""Tests for the rule that the certificates of two nodes must share a name."""

from pathlib import Path

import pytest
from cryptography.x509 import DNSName, GeneralName, RFC822Name
from cryptography.x509 import UniformResourceIdentifier as Uri

from durable_streams_cluster.net.certificates import MAX_LISTED_CHARS, Certificate
from tests.support.certificates import CertificateAuthority

Name = str | GeneralName
"""A common name or a subject alternative name."""


def compare(folder: Path, first: Name, second: Name) -> None:
    """Compare two certificates that have these names, and also ``localhost`` and ``127.0.0.1``."""
    authority = CertificateAuthority(folder)

    def issue(name: Name) -> Certificate:
        pair = authority.issue(name) if isinstance(name, str) else authority.issue("localhost", alt_names=[name])
        return Certificate.from_pem(pair.certificate)

    issue(first).check_shares_name(issue(second))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("streams node", "streams node"),
        ("streams.example", DNSName("streams.example")),
        ("Streams.Example", DNSName("streams.EXAMPLE")),
        (DNSName("streams.EXAMPLE"), "Streams.Example"),
        (DNSName("Streams.Example"), DNSName("streams.example")),
        (DNSName("*.streams.example"), DNSName("*.streams.example")),
        (Uri("spiffe://example/streams"), Uri("spiffe://example/streams")),
    ],
)
def test_accepts_shared_name(tmp_path: Path, first: Name, second: Name) -> None:
    compare(tmp_path, first, second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("streams", "Streams"),
        (DNSName("streams.example"), DNSName("a.streams.example")),
        (DNSName("*.example"), DNSName("shop.example")),
        (DNSName("streams.example"), DNSName("*.example")),
        (Uri("spiffe://example/streams"), Uri("spiffe://example/Streams")),
    ],
)
def test_rejects_similar_name(tmp_path: Path, first: Name, second: Name) -> None:
    with pytest.raises(ValueError, match="share no name"):
        compare(tmp_path, first, second)


@pytest.mark.parametrize(
    "name",
    [
        "LocalHost",
        "localhost.localdomain",
        "192.0.2.1",
        "::1",
        "[::1]",
        DNSName("localhost."),
        DNSName("192.0.2.1"),
        DNSName(""),
        RFC822Name("ops@example.com"),
    ],
)
def test_ignores_name_that_unrelated_services_share(tmp_path: Path, name: Name) -> None:
    with pytest.raises(ValueError, match="share no name"):
        compare(tmp_path, name, name)


def test_error_is_bounded_and_printable(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="share no name") as raised:
        compare(tmp_path, "streams", DNSName("line\n" * 1000))
    assert str(raised.value).isprintable()
    assert len(str(raised.value)) < 2 * MAX_LISTED_CHARS
